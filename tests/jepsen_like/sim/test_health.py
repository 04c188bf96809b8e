"""Tests of faults that hit all gateways at once, in the simulator. Each defect must be noticed by its check."""

from dataclasses import replace
from random import Random

import pytest

from jepsen_like.sim.defects_health import HEALTH_MUTANTS, MODE_OF_HEALTH
from jepsen_like.sim.plan import draw
from jepsen_like.sim.plan_gateways import with_ailments
from jepsen_like.sim.run import Options, run_plan

pytestmark = pytest.mark.slow

SEEDS = (3, 0, 1, 2, *range(4, 10))  # With the first seed, most faults last long enough.
SCENES = {  # with the check that notices the defect, and part of its message
    "old-report-believed": ("false_alarms", "needless_move", "the same ailments"),
    "all-troubles-rank-alike": ("false_alarms cut_cable", "unserved", "could"),
    "sessions-wait-for-the-data-path": ("programs_fail", "needless_end", "its client is connected"),
    "half-a-client-shuts-the-gate": ("programs_fail newcomers", "unserved", "could"),
    "giving-up-costs-the-vote": ("program_fails", "node_failed", "vote"),
    "resigned-for-good": ("program_fails", "liveness", ""),
    "busy-counts-as-hung": ("busy", "unhealthy", "makes progress"),
    "last-gateway-takes-nobody": ("false_alarms rehash", "unserved", "could"),
    "last-gateway-fails-the-check": ("false_alarms cut_cable", "unserved", "could"),
    "outage-forgets-the-announcement": ("cloud_down outage newcomers", "unserved", "could"),
    "deaf-holder-is-healthy": ("deaf_holder", "unserved", "could"),
    "silence-moves-again": ("clients_leave", "back_and_forth", "moved it before"),
    "mark-of-the-address-ignored": ("clients_leave", "back_and_forth", "moved it before"),
    "silence-is-unhealthy": ("clients_leave", "unhealthy", "no client answers"),
    "heard-for-ever": ("closed_port", "unserved", "could"),
    "failed-probe-keeps-the-rank": ("false_probe", "probe", "reports itself healthy"),
    "probe-outweighs-clients": ("false_probe", "probe", "hears from them"),
    "heard-client-excuses-all": ("no_forwarding", "unserved", "could"),
    "last-announcer-waits": ("cloud_down holder_pauses", "unserved", "could"),
    "dispute-lowers-the-rank": ("dispute", "unhealthy", "disputed"),
    "dispute-begins-a-trial": ("broken_standbys", "needless_move", "no cause"),
    "nobody-is-tried": ("black_hole", "unserved", "could"),
    "silent-clients-do-not-ask": ("deaf_holder", "unserved", "could"),
    "trials-never-rest": ("servers_down", "back_and_forth", "was tried"),
    "address-never-returns": ("broken_standbys holder_pauses", "unserved", "could"),
    "any-answer-is-a-proof": ("broken_standbys holder_pauses", "unserved", "could"),
}
UNMEASURED = ("deaf-holder-is-healthy", "mark-of-the-address-ignored")  # With measured traffic, trials replace these.
WITH_MANY_CLIENTS = ("deaf_holder", "clients_leave")  # Silence needs ten at one gateway.


def scene_plan(mode, names, seed):
    usual = replace(draw(seed, time_limit_s=25, workload="gateway"), mode=mode)
    plan = with_ailments(usual, Random(seed), names.split())
    clients = plan.clients if names in WITH_MANY_CLIENTS else 6
    return replace(plan, clients=clients, change_ms=20, timing=plan.timing | {"lease_ttl_ms": 3_000})


@pytest.mark.plain
@pytest.mark.parametrize("mutant", HEALTH_MUTANTS)
def test_a_scene_fails_only_with_its_defect(mutant):
    """One of a few seeds shows the defect, and the same run passes without it."""
    names, check, words = SCENES[mutant]
    for seed in SEEDS:
        plan = replace(scene_plan(MODE_OF_HEALTH[mutant], names, seed), measures_traffic=mutant not in UNMEASURED)
        if any(found == check and words in said for found, said in run_plan(plan, Options(mutant=mutant)).found):
            sound = run_plan(plan)
            assert sound.valid is True, sound.line()
            return
    pytest.fail(f"{check} has not noticed the defect")
