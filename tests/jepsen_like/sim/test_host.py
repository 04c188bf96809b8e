"""Tests of the simulator's servers on `SessionHost`. The checks must notice each defect, and pass without it."""

from dataclasses import replace
from functools import cache

import pytest

from jepsen_like.sim.bounds import BACKLOG_WORKERS, HOST_BOUNDS
from jepsen_like.sim.defects_host import HOST_MUTANTS
from jepsen_like.sim.host_program import draw_options
from jepsen_like.sim.plan import UPGRADE, HostSettings, Moment
from jepsen_like.sim.run import Options, plan_of, run_plan
from jepsen_like.sim.schedules import SCHEDULES, run_schedule
from jepsen_like.sim.script import quiet_plan
from raftstore.ops import HANDLES_LEVEL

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
    "arrival-not-offered": "is not offered",
}


def busy_servers(seed):
    """A short run in which clients come and go while owners are paused and cut off."""
    ops = tuple(Moment(at_ms, "op", seed * 100_000 + at_ms) for at_ms in range(1_500, SECONDS * 1_000, 150))
    faults = (Moment(5_000, "pause", seed), Moment(9_000, "isolate", seed), Moment(11_000, "short_stall", seed))
    plan = replace(quiet_plan(lease_ttl_ms=1_200), seed=seed, time_limit_ms=SECONDS * 1_000, ops=ops, faults=faults)
    host = HostSettings(keep_alive=True, has_on_arrival=seed % 2 == 0)
    return replace(plan, host=host, keys=3, has_values=True, packets_per_s=1.0, takeover="auto")


def shows(result, mutant):
    return any(check == HOST_MUTANTS[mutant].noticed_by and WORDS[mutant] in error for check, error in result.found)


@cache
def sound(seed):
    return run_plan(busy_servers(seed))


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize("mutant", [name for name in HOST_MUTANTS if name in SCHEDULES])
def test_a_schedule_shows_a_defect_for_the_right_reason(mutant):
    assert shows(run_schedule(mutant, mutant=mutant), mutant)


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize("mutant", [name for name in HOST_MUTANTS if name not in SCHEDULES])
def test_servers_fail_only_with_a_defect(mutant):
    for seed in SEEDS:
        if shows(run_plan(busy_servers(seed), Options(mutant=mutant)), mutant):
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


def test_seeds_with_hosts_have_crowds_short_backlogs_and_upgrades():
    plans = [plan_of(seed, Options(extras=("workers",))) for seed in range(100)]
    assert 5 < sum(plan.keys >= 24 and BACKLOG_WORKERS in plan.bounds for plan in plans) < 40
    assert 3 < sum(plan.old_release < HANDLES_LEVEL and UPGRADE in plan.fault_kinds for plan in plans) < 25
    assert any(len({draw_options(plan, f"n1/worker-{number}") for number in (1, 2)}) == 2 for plan in plans)


def test_a_seed_without_a_host_does_not_depend_on_the_variety_of_hosts():
    plans = [plan for seed in range(100) if (plan := plan_of(seed, Options(10))).host is None]
    assert plans == [plan_of(plan.seed, Options(10, varies_hosts=False)) for plan in plans]


@pytest.mark.parametrize("seed", [59, 328, 508, 722])
def test_no_extra_upgrades_a_seed_that_compiled_modules_must_run(seed):
    """`.ci/run` compares these with the compiled build, which cannot be given another release, or these bounds."""
    plan = plan_of(seed, Options())
    assert UPGRADE not in plan.fault_kinds
    assert not plan.bounds.keys() & HOST_BOUNDS.keys()
