"""Tests of the simulator's checks of availability."""

import pytest

from jepsen_like.sim.gateways.attaches import Attaches
from jepsen_like.sim.run import Options, plan_of, run_plan

pytestmark = pytest.mark.slow


def test_hooks_under_all_faults_pass_and_repeat() -> None:
    """Their programs are slow, fail and hang. The same seed gives the same history."""
    plans = (plan_of(seed, Options(12, workload="gateway")) for seed in range(100))
    plan = next(plan for plan in plans if plan.has_hooks and not plan.is_calm)
    first, second = run_plan(plan), run_plan(plan)
    assert first.valid is True, first.line()
    assert first.digest == second.digest


def test_a_hand_over_needs_one_attach_that_was_not_refused() -> None:
    """Two clients wait at one node, and the trail does not show for which of them the owner acted."""
    found = []
    attaches = Attaches(lambda check, detail: found.append(check))
    first, second = attaches.begin("n2", "alice"), attaches.begin("n2", "alice")
    attaches.changed("alice", "Frozen", "node:n2")
    attaches.refused(first, OSError())
    assert found == []
    attaches.refused(second, OSError())
    assert found == ["refused_attach"]
