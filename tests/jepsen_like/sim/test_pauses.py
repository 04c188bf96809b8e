"""With the default timing, only the lease limits the pause of a node or a worker."""

from dataclasses import replace

import pytest

from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.run import Options, plan_of, run_plan
from jepsen_like.sim.schedules.pauses import LEASE_MS, long_stall, short_pauses, with_default_limit
from jepsen_like.sim.schedules.script import Schedule
from jepsen_like.sim.schedules.workers import Stage
from raftstore.node.workers.deadline import WORKER_DEADLINE_MAX_MS


@pytest.mark.parametrize(("direct", "workers"), [(short_pauses, 0), (short_pauses, 2), (long_stall, 0)])
def test_a_handle_ends_with_the_lease_but_no_sooner(direct, workers):
    plan = with_default_limit(workers)
    result = run_plan(plan, script=Schedule(plan, direct).script)
    assert result.valid is True, result.line()


@pytest.mark.parametrize("servers", ["host", "workers"])
def test_random_faults_pass_with_the_default_limit(servers):
    options = Options(time_limit_s=15, extras=(servers, "short-stalls", "default-stall-limit"))
    plan = plan_of(1, options)
    assert plan.config().stall_limit_follows
    result = run_plan(plan, options)
    assert result.valid is True, result.line()


def outage_after_a_kill_ms(plan, phase_ms):
    outages = []

    def kill_a_worker(run):
        stage = Stage(run)
        run.wait(2_000 + phase_ms)
        stage.load.watch.expect_stop(stage.worker)
        stage.worker.kill()
        killed_at = run.world.scheduler.now
        stage.serve(stage.distant, "reconnect")
        outages.append((run.world.scheduler.now - killed_at) // MS)

    result = run_plan(plan, script=Schedule(plan, kill_a_worker).script)
    assert result.valid is True, result.line()
    return outages[0]


@pytest.mark.parametrize("limit_ms", [None, 1_000])
def test_a_dead_workers_client_waits_no_longer_than_the_stall_limit(limit_ms):
    """With `-s` it prints the figures of docs/concepts/performance.md."""
    plan = with_default_limit(workers=2)
    if limit_ms is not None:
        plan = replace(plan, stall_limit_follows=False, timing=plan.timing | {"loop_stall_max_ms": limit_ms})
    outages = [outage_after_a_kill_ms(plan, phase_ms) for phase_ms in range(0, 1_200, 100)]
    print(f"loop_stall_max_ms = {limit_ms}: back after {min(outages)} to {max(outages)} ms")
    assert max(outages) < (limit_ms or LEASE_MS) + 100


def test_a_long_lease_does_not_prolong_the_wait_for_a_dead_worker():
    """Otherwise the deadline would outlast the hand-over, which would be refused as if the program had vetoed it."""
    plan = with_default_limit(workers=2)
    plan = plan.with_timing(plan.timing | {"lease_ttl_ms": 10_000})
    assert outage_after_a_kill_ms(plan, 0) < WORKER_DEADLINE_MAX_MS + 100
