"""Schedules in which last values cannot be saved, and the ledger must account for them."""

from jepsen_like.sim.hosts.clients import HostLoad
from jepsen_like.sim.hosts.value_ledger import SILENCE_NS
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual
from jepsen_like.sim.schedules.stops import SHORT_TURN_MS, busy_server, queueing, stopped_node_without_a_majority
from jepsen_like.sim.workers.program import WorkerProgram

UNNOTICED_MS = 4_000  # longer than a worker's deadline and its releases
MARGIN_MS = 2_000


def wait_until_due(run: ScriptedRun) -> None:
    """Wait until the ledger has judged each value that a healthy process holds now."""
    assert isinstance(run.load, HostLoad)
    run.wait((run.load.nodes.timeout_ns + SILENCE_NS) / MS + MARGIN_MS)


def broken_connection(run: ScriptedRun) -> None:
    """A worker notices only after its releases that its connection has broken."""
    worker = busy_server(run)
    assert isinstance(worker, WorkerProgram)
    worker.lose_connection(UNNOTICED_MS * MS)
    run.wait(UNNOTICED_MS)
    wait_until_due(run)


def takeover_during_an_outage(run: ScriptedRun) -> None:
    """A node is cut off until its clients have reconnected at the leader."""
    load = run.load
    assert isinstance(load, HostLoad)
    heal = run.cut(busy_server(run).process)
    other = load.servers_at(run.leader)[0]
    for client in load.clients:
        load.arrive(other, client, "reconnect", Usual())
    run.until("all clients have moved", lambda: len(other.live_handles()) == len(load.clients))
    heal()
    wait_until_due(run)


LAST_VALUE_SCHEDULES: dict[str, Schedule] = {
    "value-in-transit-lost-silently": Schedule(queueing(SHORT_TURN_MS, workers=2), broken_connection),
    "overtaken-value-lost-silently": Schedule(queueing(SHORT_TURN_MS), takeover_during_an_outage),
    "stop-keeps-no-value": Schedule(queueing(SHORT_TURN_MS), stopped_node_without_a_majority),
}
