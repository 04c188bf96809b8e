"""Tests of the simulator's servers on `SessionHost`. The checks must notice each defect, and pass without it."""

from dataclasses import replace
from functools import cache

import pytest

from jepsen_like.sim.defects_host import HOST_MUTANTS
from jepsen_like.sim.plan import UPGRADE, HostSettings, Moment
from jepsen_like.sim.run import Options, plan_of, run_plan
from jepsen_like.sim.script import quiet_plan

SEEDS = range(8)
SECONDS = 12

WORDS = {
    "replaced-handle-stays-live": "are both live",
    "handle-ignores-the-lease": "are both live",
    "handle-comes-back": "is true again",
    "lost-handle-never-ends": "has been false for",
    "bound-before-the-release": "before on_release had ended",
    "token-not-spent": "had spent its proof",
    "counter-not-spent": "had spent its proof",
    "replay-evicts": "which came too late",
    "reconnect-into-any-life": "in the life that began",
    "login-begins-two-lives": "began 2 lives",
    "last-value-dropped": "on_release returned",
    "arrival-not-offered": "no server has",
}


def busy_servers(seed):
    """A short run in which clients come and go while owners are paused and cut off."""
    ops = tuple(Moment(at_ms, "op", seed * 100_000 + at_ms) for at_ms in range(1_500, SECONDS * 1_000, 150))
    faults = (Moment(5_000, "pause", seed), Moment(9_000, "isolate", seed), Moment(11_000, "short_stall", seed))
    plan = replace(quiet_plan(lease_ttl_ms=1_200), seed=seed, time_limit_ms=SECONDS * 1_000, ops=ops, faults=faults)
    host = HostSettings(keep_alive=True, has_on_arrival=seed % 2 == 0)
    return replace(plan, host=host, keys=3, has_values=True, packets_per_s=1.0, takeover="auto")


@cache
def sound(seed):
    return run_plan(busy_servers(seed))


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize("mutant", HOST_MUTANTS)
def test_servers_fail_only_with_a_defect(mutant):
    for seed in SEEDS:
        found = run_plan(busy_servers(seed), Options(mutant=mutant)).found
        if any(check == HOST_MUTANTS[mutant].noticed_by and WORDS[mutant] in error for check, error in found):
            assert sound(seed).valid is True, sound(seed).line()
            return
    pytest.fail("the defect was not noticed")


@pytest.mark.slow
def test_clients_reach_each_outcome():
    reached = {what for seed in SEEDS[:2] for what in sound(seed).stats["reached"]}
    assert reached >= {"login ok", "reconnect ok", "reconnect REPLAY_DETECTED", "reconnect SESSION_TERMINATED"}
    assert reached >= {"host arrival", "handle MOVED", "handle REPLACED", "handle NEW_LOGIN", "handle DETACHED"}


def test_a_fair_share_of_seeds_has_a_host():
    assert 15 < sum(plan_of(seed, Options(10)).host is not None for seed in range(100)) < 45


@pytest.mark.parametrize("seed", [59, 328, 508, 722])
def test_no_extra_upgrades_a_seed_that_compiled_modules_must_run(seed):
    """`.ci/run` compares these with the compiled build, which cannot be given another release."""
    plan = plan_of(seed, Options())
    assert UPGRADE not in plan.fault_kinds
