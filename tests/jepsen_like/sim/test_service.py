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


@pytest.mark.parametrize("is_late", [False, True])
def test_only_the_effect_of_a_refused_attach_is_convicted(is_late) -> None:
    found = []
    attaches = Attaches(lambda check, detail: found.append(check))
    refused, other = attaches.begin("n2"), attaches.begin("n2")
    attaches.changed("alice", "OwnerChanged", other.name)
    steps = [
        lambda: attaches.changed("alice", "OwnerChanged", refused.name),
        lambda: attaches.refused(refused, OSError()),
    ]
    first, second = reversed(steps) if is_late else steps
    first()
    assert found == []
    second()
    assert found == ["refused_attach"]
