"""Schedules in which a node or a worker pauses, and `cluster.conf` leaves the limit for a stall to the lease."""

from dataclasses import replace

from jepsen_like.sim.hosts.clients import HostLoad
from jepsen_like.sim.hosts.program import Server
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.plan import HostSettings, Plan
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from jepsen_like.sim.workers.program import WorkerProgram

LEASE_MS = 3_000
PAUSE_MS = 1_200
PAUSES = 20
BETWEEN_MS = 2_150  # With the pause, that is no multiple of the lease's renewals, so the pauses meet all their phases.
REPORT_MS = 10  # how long after its lease a stalled node may report the loss


def with_default_limit(workers: int = 0) -> Plan:
    """Return a plan with the default lease, and without `loop_stall_max_ms` in `cluster.conf`."""
    plan = quiet_plan(lease_ttl_ms=LEASE_MS, loop_stall_max_ms=LEASE_MS)
    return replace(plan, stall_limit_follows=True, host=HostSettings(workers=workers), keys=1, packets_per_s=0.1)


def _serving_follower(run: ScriptedRun) -> Server:
    assert isinstance(run.load, HostLoad)
    run.until_ready()
    run.wait(300)
    server = run.load.servers_at(run.others(run.leader)[0])[0]
    run.load.arrive(server, run.load.clients[0], "login", Usual())
    run.until("the client is served", lambda: bool(server.live_handles()))
    return server


def short_pauses(run: ScriptedRun) -> None:
    """The process that serves a client pauses again and again, each time for less than is left of the lease."""
    server = _serving_follower(run)
    [handle] = server.live_handles()
    for _ in range(PAUSES):
        if isinstance(server, WorkerProgram):
            server.pause(PAUSE_MS * MS)
        else:
            server.life.paused_until = run.world.scheduler.now + PAUSE_MS * MS
        run.wait(PAUSE_MS + BETWEEN_MS)
        if not handle.is_live:
            run.world.violation("needless_end", f"a pause of {PAUSE_MS} ms has ended a handle with {handle.reason}")


def long_stall(run: ScriptedRun) -> None:
    """A node's event loop stalls beyond its lease. The program must learn of that before another node can act."""
    server = _serving_follower(run)
    [handle] = server.live_handles()
    run.wait(LEASE_MS / 6)
    server.life.stalled_until = run.world.scheduler.now + 2 * LEASE_MS * MS
    run.until("the lease has expired", lambda: not handle.is_live)
    run.wait(REPORT_MS)
    if handle.reason is None:
        run.world.violation("fenced", f"{server.name} has not reported the end of its lease within {REPORT_MS} ms")
    run.wait(2 * LEASE_MS)


PAUSE_SCHEDULES: dict[str, Schedule] = {
    "stall-limit-ignores-the-lease": Schedule(with_default_limit(), short_pauses),
    "watchdog-outwaits-the-lease": Schedule(with_default_limit(), long_stall),
}
