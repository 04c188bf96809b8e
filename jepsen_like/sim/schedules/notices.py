"""Schedules in which a healthy node is drained, and its clients get a notice."""

from dataclasses import replace
from random import Random

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.hosts.clients import HostLoad
from jepsen_like.sim.hosts.program import Server
from jepsen_like.sim.plans.plan import HostSettings, Plan
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from jepsen_like.sim.schedules.stops import STOP_MAX_MS, busy_server
from jepsen_like.sim.workers.program import WorkerProgram
from raftstore.host.notices import NOTICE_MAX_MS

CLIENTS = 8
NOTICE_MS = 2_000
PROMPT_MS = 700  # In a healthy cluster, any step of a drain takes less.


def noticing(way: str, workers: int = 0, notice_ms: int = NOTICE_MS) -> Plan:
    """Return a plan in which each `on_notice` does this, which is one of `NOTICE_WAYS`."""
    host = HostSettings(workers=workers, release_lock_ms=1, notice_ms=notice_ms, notice_ways=(way,))
    return replace(quiet_plan(), host=host, keys=CLIENTS, packets_per_s=0.1, has_values=True)


def _begin_drain(run: ScriptedRun, process: Process) -> list[bool]:
    """Return the list that gets the drain's outcome."""
    outcomes: list[bool] = []
    run.world.steer(process, process.node.drain, outcomes.append)
    return outcomes


def _finish_drain(run: ScriptedRun, outcomes: list[bool], *drained: Process) -> None:
    run.until("the drain has ended", lambda: bool(outcomes), STOP_MAX_MS)
    for process in drained:
        run.world.steer(process, process.node.undrain)


def _require(run: ScriptedRun, holds: bool, otherwise: str) -> None:
    if not holds:
        run.world.violation("notices", otherwise)


def _announced(server: Server) -> list[str | None]:
    """Return the node that the last notice of each live handle has named."""
    return [one.notices[-1].node_id if one.notices else None for one in server.watched() if one.is_live]


def _timed_drain(run: ScriptedRun, process: Process, within_ms: int) -> None:
    outcomes = _begin_drain(run, process)
    run.wait(within_ms)
    _require(run, outcomes == [True], f"the drain has not ended after {within_ms} ms")
    _finish_drain(run, outcomes, process)


def staying_clients(run: ScriptedRun) -> None:
    """No client leaves, so the drain ends soon after the deadline."""
    _timed_drain(run, busy_server(run).process, NOTICE_MS + PROMPT_MS)


def leaving_clients(run: ScriptedRun) -> None:
    """All clients obey, so the drain ends long before the deadline."""
    server, load = busy_server(run), run.load
    assert isinstance(load, HostLoad)
    clients = {client.key: client for client in load.clients}

    def send_client(session_id: str, node_id: str, _rng: Random) -> None:
        """A random client could have too short a timeout."""
        other = load.servers_at(run.process(node_id))[0]
        run.world.later(0, load.arrive, other, clients[session_id], "reconnect", Usual())

    server.send_client = send_client
    _timed_drain(run, server.process, PROMPT_MS)


def returning_node(run: ScriptedRun) -> None:
    """Only one node can be announced, and the other one takes sessions again during the grace period."""
    process = busy_server(run).process
    away = run.others(process, run.leader)[0]
    _finish_drain(run, _begin_drain(run, away))
    run.wait(PROMPT_MS)
    outcomes = _begin_drain(run, process)
    run.wait(PROMPT_MS)
    run.world.steer(away, away.node.undrain)
    _finish_drain(run, outcomes, process)


def lost_node(run: ScriptedRun) -> None:
    """One of the announced nodes is drained too during the grace period."""
    server = busy_server(run)
    outcomes = _begin_drain(run, server.process)
    run.wait(PROMPT_MS)
    away = run.process(_announced(server)[0] or "")
    _begin_drain(run, away)
    run.wait(PROMPT_MS)
    announced = _announced(server)
    _require(run, len(announced) == CLIENTS and away.node_id not in announced, f"the notices name {announced}")
    _finish_drain(run, outcomes, server.process, away)


def new_handle(run: ScriptedRun) -> None:
    """A client reconnects at the draining node during its grace period."""
    server = busy_server(run)
    assert isinstance(run.load, HostLoad)
    outcomes = _begin_drain(run, server.process)
    run.wait(PROMPT_MS)
    run.load.arrive(server, run.load.clients[0], "reconnect", Usual())
    run.wait(PROMPT_MS)
    announced = _announced(server)
    has_all = len(server.watched()) > len(announced) == CLIENTS
    _require(run, has_all and None not in announced, f"the notices of the live handles name {announced}")
    _finish_drain(run, outcomes, server.process)


def stopping_worker(run: ScriptedRun) -> None:
    """A worker stops during a drain, so both give its handles notice."""
    worker = busy_server(run)
    assert isinstance(worker, WorkerProgram)
    outcomes = _begin_drain(run, worker.process)
    run.wait(PROMPT_MS)
    worker.stop()
    _finish_drain(run, outcomes, worker.process)


def lost_majority(run: ScriptedRun) -> None:
    """A node is cut off during the notices of its stop, and so has no reason to wait for their deadline."""
    process = busy_server(run).process
    run.world.stop_gracefully(process.machine, drain=True)
    run.wait(PROMPT_MS)
    heal = run.cut(process)
    run.wait(NOTICE_MAX_MS - 2 * PROMPT_MS)
    _require(run, process.life.is_dead, "the stop still waits for its notices")
    heal()


NOTICE_SCHEDULES: dict[str, Schedule] = {
    "notice-ends-the-handle": Schedule(noticing("obey", workers=2), leaving_clients),
    "notice-counts-as-a-release": Schedule(noticing("obey"), leaving_clients),
    "notice-pins-the-handle": Schedule(noticing("obey"), leaving_clients),
    "drain-gives-no-notice": Schedule(noticing("obey"), leaving_clients),
    "drain-ignores-the-deadline": Schedule(noticing("ignore", workers=2), staying_clients),
    "drain-waits-for-on-notice": Schedule(noticing("hang"), staying_clients),
    "drain-waits-for-those-that-left": Schedule(noticing("obey"), leaving_clients),
    "drain-ignores-the-announced-node": Schedule(noticing("ignore"), returning_node),
    "new-handle-gets-no-notice": Schedule(noticing("ignore", workers=2), new_handle),
    "notice-sticks-to-a-lost-node": Schedule(noticing("ignore"), lost_node),
    "second-giver-extends-the-deadline": Schedule(noticing("ignore", workers=2), stopping_worker),
    "stop-waits-for-notices-in-vain": Schedule(noticing("ignore", notice_ms=NOTICE_MAX_MS), lost_majority),
}
