"""Tests of the simulator's servers on `SessionHost`."""

import pytest

from jepsen_like.sim.detection.scenes import busy_claimants, busy_enders, busy_servers
from jepsen_like.sim.hosts.program import draw_options
from jepsen_like.sim.plans.bounds import BACKLOG_WORKERS, HOST_BOUNDS
from jepsen_like.sim.plans.extras import with_extras
from jepsen_like.sim.plans.plan import UPGRADE, draw
from jepsen_like.sim.run import Options, plan_of, run_plan


@pytest.mark.slow
def test_clients_reach_each_outcome():
    results = [run_plan(busy_servers(seed)) for seed in range(2)]
    assert [result.line() for result in results if result.valid is not True] == []
    reached = {what for result in results for what in result.stats["reached"]}
    assert reached >= {"login ok", "reconnect ok", "reconnect REPLAY_DETECTED", "reconnect SESSION_TERMINATED"}
    assert reached >= {"host arrival", "handle MOVED", "handle REPLACED", "handle NEW_LOGIN", "handle DETACHED"}


@pytest.mark.slow
def test_claims_win_and_lose():
    result = run_plan(busy_claimants(0))
    assert result.valid is True, result.line()
    assert result.stats["reached"].keys() >= {"claim ok", "claim SESSION_EXISTS"}


@pytest.mark.slow
def test_calls_of_end_have_both_results():
    result = run_plan(busy_enders(0))
    assert result.valid is True, result.line()
    assert result.stats["reached"].keys() >= {"end True", "end False"}


@pytest.mark.slow
def test_servers_interrupt_their_releases():
    result = run_plan(plan_of(3, Options(15, extras=("interruptions",))))
    assert result.valid is True, result.line()
    assert "interrupted release" in result.stats["reached"]


@pytest.mark.slow
def test_drains_give_notices_and_force_the_rest():
    result = run_plan(plan_of(101, Options(15, extras=("notices",))))
    assert result.valid is True, result.line()
    assert result.stats["reached"].keys() >= {"notice obey", "notice hang", "forced move compared with its notice"}


def test_no_seed_draws_ends_unless_the_extra_is_named():
    assert not any(host.has_ends for seed in range(100) if (host := plan_of(seed, Options(10)).host))
    assert plan_of(0, Options(10, extras=("ends",))).host.has_ends


def test_some_hosts_have_races_leavers_or_slow_releases():
    hosts = [plan_of(seed, Options(10, extras=("host",))).host for seed in range(50)]
    for name in ("has_races", "leavers", "slow_releases"):
        assert {bool(getattr(host, name)) for host in hosts if host is not None} == {False, True}


def test_some_hosts_and_workers_draw_claims_unless_the_extras_are_named():
    hosts = [plan_of(seed, Options(10)).host for seed in range(100)]
    assert {host.workers > 0 for host in hosts if host is not None and host.has_claims} == {False, True}
    assert not any(plan_of(seed, Options(10, extras=("workers",))).host.has_claims for seed in range(20))
    assert plan_of(0, Options(10, extras=("claims",))).host.has_claims


def test_a_fair_share_of_seeds_has_a_host():
    assert 25 < sum(plan_of(seed, Options(10)).host is not None for seed in range(100)) < 55


def test_seeds_with_hosts_have_crowds_short_backlogs_upgrades_and_heavy_writes():
    plans = [plan_of(seed, Options(extras=("workers",))) for seed in range(100)]
    assert 5 < sum(plan.keys >= 24 and BACKLOG_WORKERS in plan.bounds for plan in plans) < 40
    assert 3 < sum(UPGRADE in plan.fault_kinds for plan in plans) < 25
    assert 15 < sum(plan.host is not None and plan.host.is_write_heavy for plan in plans) < 50
    assert any(len({draw_options(plan, f"n1/worker-{number}") for number in (1, 2)}) == 2 for plan in plans)


def test_a_seed_without_a_host_does_not_depend_on_the_variety_of_hosts():
    plans = [plan for seed in range(100) if (plan := plan_of(seed, Options(10))).host is None]
    assert plans == [with_extras(draw(plan.seed, time_limit_s=10), None) for plan in plans]


@pytest.mark.parametrize("seed", [59, 328, 508, 722])
def test_no_extra_upgrades_a_seed_that_compiled_modules_must_run(seed):
    """`.ci/run` compares these with the compiled build, which cannot be given another release, or these bounds."""
    plan = plan_of(seed, Options())
    assert UPGRADE not in plan.fault_kinds
    assert not plan.bounds.keys() & HOST_BOUNDS.keys()
