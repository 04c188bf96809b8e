"""Tests of the simulator's checks of availability. Each must notice its defect, and pass without it."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from typing import NamedTuple

import pytest

from jepsen_like.sim.attaches import Attaches
from jepsen_like.sim.defects_service import SERVICE_MUTANTS
from jepsen_like.sim.plan import Plan, draw
from jepsen_like.sim.plan_gateways import calm
from jepsen_like.sim.run import Options, plan_of, run_plan

pytestmark = pytest.mark.slow

SEEDS = range(10)


class Scene(NamedTuple):
    """A small, quiet run that exposes a defect, and the checks that may notice it."""

    name: str
    has_hooks: bool
    checks: set[str]
    clients: int = 12
    change_ms: int = 200
    seconds: int = 12

    def plan(self, seed: int) -> Plan:
        usual = draw(seed, time_limit_s=self.seconds, workload="gateway")
        plan = calm(usual, Random(seed), [self.name], has_hooks=self.has_hooks)
        timing = plan.timing | {"lease_ttl_ms": 1_500}
        return replace(plan, clients=self.clients, change_ms=self.change_ms, timing=timing)


SCENES = {
    "removals-shut-the-gate": Scene("removals", False, {"gate_shut"}, clients=100),
    "releases-shut-the-gate": Scene("removals", True, {"gate_shut"}, clients=50),
    "short-disk-keeps-clients": Scene("short_for_good", False, {"unserved", "needless_end"}),
    "taken-without-an-order": Scene("abandon", True, {"without_order"}, clients=30),
    "revived-without-a-release": Scene("abandon", True, {"without_order"}, clients=30, change_ms=1_200),
    "silence-is-a-refusal": Scene("outage", True, {"refused_attach"}),
    "outage-releases-all": Scene("outage", True, {"needless_end"}),
    "releases-time-out-in-the-queue": Scene("drains", True, {"drain"}, clients=110, change_ms=1_200),
    "any-timeout-accepted": Scene("haste", False, {"unserved"}),
    "first-back-takes-all": Scene("outage", False, {"needless_move"}),
    "drain-skips-frozen": Scene("drains", False, {"drain"}),
    "moved-in-bulk-without-a-release": Scene("drains", True, {"fenced", "two_gateways"}),
    "drain-into-an-unfit-gateway": Scene("hasty_drain", False, {"drain"}),
    "undone-drain-goes-on": Scene("undone_drain", True, {"drain"}, clients=110),
    "hook-renews-seldom": Scene("late_return", True, {"needless_end"}, seconds=25),
    "stray-entry-is-a-report": Scene("stray", False, {"unserved"}),
    "thawed-at-a-lost-owner": Scene("stranded", True, {"needless_end"}, seconds=14),
    "hook-keeps-lost-clients": Scene("removals", True, {"without_order", "two_gateways"}),
}


@pytest.mark.plain
@pytest.mark.parametrize("mutant", SERVICE_MUTANTS)
def test_a_scene_fails_only_with_its_defect(mutant: str) -> None:
    """One of a few seeds shows the defect, and the same run passes without it."""
    scene = SCENES[mutant]
    for plan in map(scene.plan, SEEDS):
        if scene.checks & dict(run_plan(plan, Options(mutant=mutant)).found).keys():
            sound = run_plan(plan)
            assert sound.valid is True, sound.line()
            return
    pytest.fail(f"none of {scene.checks} has noticed the defect")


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
