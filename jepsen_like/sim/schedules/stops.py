"""Schedules in which a server with many clients stops, is drained or is left, while its releases queue for a lock."""

from dataclasses import replace
from typing import Any

from jepsen_like.sim.hosts.clients import TIMEOUTS_MS, HostLoad
from jepsen_like.sim.hosts.program import Server, slow_release_s
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.plan import HostSettings, Plan
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from jepsen_like.sim.workers.program import WorkerProgram
from raftstore.host.dispatch import RELEASE_MAX_S

CLIENTS = 12
CROWD = 36  # With long turns, their queue outlasts the timeout of a reconnect.
SHORT_TURN_MS = 50
LONG_TURN_MS = 400  # The whole queue then takes longer than the three seconds that a single release may take.
SETTLE_MS = 3_000  # A stop counts as undisturbed only if its node has been healthy for a while.
STOP_MAX_MS = 40_000
SHORT_TTL_MS = 2_000
ROAM_EVERY_MS = 70
ROAM_TIMEOUT_MS = 1_000  # It is too short to wait for the timeout of another client's release.
INTERRUPT_S = 0.12  # By then some short turns have ended, and others wait.


def queueing(turn_ms: int, workers: int = 0, *, clients: int = CLIENTS, queries: int = 1) -> Plan:
    """Return a plan in which each release holds its server's lock for this long, once for each query."""
    host = HostSettings(workers=workers, release_lock_ms=turn_ms, release_queries=queries)
    return replace(quiet_plan(lease_ttl_ms=3_000), host=host, keys=clients, packets_per_s=0.1, has_values=True)


def with_short_ttl(plan: Plan) -> Plan:
    """Let the sessions need a renewal while their releases wait for the lock."""
    assert plan.host is not None
    return replace(plan, host=plan.host._replace(ttl_ms=SHORT_TTL_MS, keep_alive=True))


def with_hanging_releases(workers: int = 0) -> Plan:
    """Return a plan in which the releases of many clients hang, and the others are quick."""
    plan = queueing(SHORT_TURN_MS + 10, workers, clients=2 * CROWD)
    assert plan.host is not None
    return replace(plan, host=plan.host._replace(slow_releases=0.6))


class Impatient(Usual):
    """Like `Usual`, but a call has a short timeout."""

    def choice(self, seq: Any) -> Any:
        return ROAM_TIMEOUT_MS if seq is TIMEOUTS_MS else super().choice(seq)


def busy_server(run: ScriptedRun) -> Server:
    """Return a follower's server, at which all clients have logged in."""
    assert isinstance(run.load, HostLoad)
    run.until_ready()
    run.wait(SETTLE_MS)
    server = run.load.servers_at(run.others(run.leader)[0])[0]
    for client in run.load.clients:
        run.load.arrive(server, client, "login", Usual())
    run.until("all clients are served", lambda: len(server.live_handles()) == run.world.plan.keys)
    return server


def _stop_node(run: ScriptedRun, server: Server) -> None:
    process = server.process
    run.world.stop_gracefully(process.machine, drain=False)
    run.until("the node has stopped", lambda: process.life.is_dead, STOP_MAX_MS)


def stopped_node(run: ScriptedRun) -> None:
    """A follower of a healthy cluster stops gracefully."""
    _stop_node(run, busy_server(run))


def stopped_node_during_an_election(run: ScriptedRun) -> None:
    """The leader crashes just as a follower has begun its releases. The plan needs five nodes."""
    server = busy_server(run)
    run.world.later(10 * MS, run.world.kill, run.leader.machine)
    _stop_node(run, server)


def stopped_node_without_a_majority(run: ScriptedRun) -> None:
    """A follower is cut off, and then stops gracefully."""
    server = busy_server(run)
    heal = run.cut(server.process)
    _stop_node(run, server)
    heal()


def drained_node(run: ScriptedRun) -> None:
    """An operator drains a follower of a healthy cluster."""
    process = busy_server(run).process
    outcomes: list[bool] = []
    run.world.steer(process, process.node.drain, outcomes.append)
    run.until("the drain has ended", lambda: bool(outcomes), STOP_MAX_MS)
    run.world.steer(process, process.node.undrain)


def interrupted_node(run: ScriptedRun) -> None:
    """A follower stops gracefully, and its program cancels all its tasks while the releases run."""
    server = busy_server(run)
    server.loop.call_later(INTERRUPT_S, server.cancel_tasks)
    _stop_node(run, server)


def interrupted_worker(run: ScriptedRun) -> None:
    """The same in a worker."""
    worker = busy_server(run)
    worker.loop.call_later(INTERRUPT_S, worker.cancel_tasks)
    _stop_worker(run, worker)


def stopped_worker(run: ScriptedRun) -> None:
    """A worker of a healthy node stops gracefully."""
    _stop_worker(run, busy_server(run))


def _stop_worker(run: ScriptedRun, worker: Server) -> None:
    assert isinstance(worker, WorkerProgram)
    assert isinstance(run.load, HostLoad)
    worker.stop()
    run.until("the worker has stopped", lambda: worker.life.is_dead, STOP_MAX_MS)
    run.wait(run.load.nodes.timeout_ns / MS + 1)


def left_server(run: ScriptedRun) -> None:
    """All clients of a server reconnect at another node together. Each must end up served by one of the two."""
    server = busy_server(run)
    load = run.load
    assert isinstance(load, HostLoad)
    other = load.servers_at(run.leader)[0]
    for client in load.clients:
        load.arrive(other, client, "reconnect", Usual())
    run.wait(1)
    run.until("all reconnects have ended", lambda: not any(client.calls for client in load.clients), STOP_MAX_MS)
    served = [watched for one in (server, other) for watched in one.watched() if watched.handle.is_live]
    if dropped := len(load.clients) - len(served):
        run.world.violation("stops", f"{dropped} clients have lost their handle to a hand-over, and got no other")


def roams_beside_hanging_releases(run: ScriptedRun) -> None:
    """Clients reconnect at another node in turn. Each must get through, unless its own release hangs."""
    busy_server(run)
    load = run.load
    assert isinstance(load, HostLoad)
    other = load.servers_at(run.leader)[0]
    healthy = []
    for client in load.clients:
        slow_s = slow_release_s(run.world.plan, client.key)
        if not slow_s:
            healthy.append(client.key)
        if not slow_s or slow_s > RELEASE_MAX_S:
            load.arrive(other, client, "reconnect", Impatient())
            run.wait(ROAM_EVERY_MS)
    run.until("all reconnects have ended", lambda: not any(client.calls for client in load.clients), STOP_MAX_MS)
    if refused := sum(other.live_handle(key) is None for key in healthy):
        run.world.violation("stops", f"{refused} clients could not roam, because the releases of others hang")


STOP_SCHEDULES: dict[str, Schedule] = {
    "stop-skips-the-save": Schedule(queueing(SHORT_TURN_MS), stopped_node),
    "drain-skips-the-save": Schedule(queueing(SHORT_TURN_MS), drained_node),
    "stop-skips-the-releases": Schedule(queueing(SHORT_TURN_MS), stopped_node),
    "worker-stop-skips-the-queue": Schedule(queueing(SHORT_TURN_MS, workers=2), stopped_worker),
    "interrupted-release-is-lost": Schedule(queueing(SHORT_TURN_MS), interrupted_node),
    "program-cancels-the-confirmation": Schedule(queueing(SHORT_TURN_MS, workers=2), interrupted_worker),
    "summary-hides-a-loss": Schedule(queueing(SHORT_TURN_MS), stopped_node_without_a_majority),
    "drain-ends-all-handles": Schedule(queueing(LONG_TURN_MS), drained_node),
    "drain-stops-renewing": Schedule(with_short_ttl(queueing(LONG_TURN_MS)), drained_node),
    "hand-over-needs-no-room": Schedule(queueing(LONG_TURN_MS, clients=CROWD), left_server),
    "hanging-releases-fill-the-window": Schedule(with_hanging_releases(), roams_beside_hanging_releases),
    "stop-overlooks-progress": Schedule(queueing(LONG_TURN_MS, queries=3), stopped_node),
}
