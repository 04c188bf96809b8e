"""Defects in the rules for workers. The rules are numbered as in raftstore/node/workers/deadline.py.

The defects without a number concern handles too. They are here because a schedule for workers finds them.
"""

import asyncio
from typing import Any

from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.patching import Defect, attribute, edit, several
from raftstore.core.lease import GIVEN_UP, LEASE_LAPSED
from raftstore.host.callbacks import HostCallbacks
from raftstore.host.handle import WORKER_LOST
from raftstore.host.worker.connection import Connection
from raftstore.host.worker.link import NodeLink
from raftstore.node.handles import reconciler
from raftstore.node.handles.reconciler import Reconciler
from raftstore.node.handles.registry import HandleRegistry
from raftstore.node.handles.release import HandleReleases
from raftstore.node.handles.write_queue import WriteQueue
from raftstore.node.shutdown import LastReleases
from raftstore.node.workers import deadline, worker
from raftstore.node.workers.deadline import Deadline
from raftstore.node.workers.link import WorkerLink
from raftstore.node.workers.worker import RemoteWorker

LATE_S = 5


def _beyond_the_lease(self: Any) -> int:
    return int(self._runtime.clock.now_ns() + LATE_S * 1_000 * MS)


async def _waits_for_nothing(self: Any) -> bool:
    return True


def _applies_later(original: Any) -> Any:
    return lambda self, event: asyncio.get_running_loop().call_later(LATE_S, original, self, event)


def _loses_at_once(original: Any) -> Any:
    def disconnect(self: Any) -> None:
        original(self)
        self.lose()

    return disconnect


async def _only_asks(self: Any, handle: Any) -> None:
    self._ask_once(handle)


def _loses_all(original: Any) -> Any:
    def lose(self: Any) -> None:
        for one in list(self.registry.workers):
            original(one)

    return lose


async def _detaches_later_regardless(self: Any, session_id: str) -> None:
    await asyncio.sleep(LATE_S)
    await self._writes.detach(session_id, WORKER_LOST)


def _unless_detached(original: Any) -> Any:
    def removed(self: Any, session_ids: Any, reason: str) -> None:
        if reason not in (WORKER_LOST, GIVEN_UP):
            original(self, session_ids, reason)

    return removed


def _announces_at_once(self: Any, handle: Any, vetoed: Any) -> None:
    self._dispatcher.notify(self._call_on_arrival, handle)


def _in_one_step(handles: Any, step: Any, then: Any) -> None:
    for handle in handles:
        step(handle)
    then()


def _renews_regardless(original: Any) -> Any:
    return lambda self: original(self) or self._deadline.grant()


WORKER_MUTANTS: dict[str, Defect] = {
    "deadline-counts-from-the-answer": Defect(
        "Rule 1: a worker measures its deadline from the response instead of from before its request.",
        "handles",
        edit(NodeLink._deadline_ns, "asked_ns + ", "self._now_ns() + "),
    ),
    "deadline-beyond-the-lease": Defect(
        "Rule 1: a node grants a deadline that ends after its own lease.",
        "handles",
        attribute(Deadline, "_limit_ns", lambda _: _beyond_the_lease),
    ),
    "deadline-trusts-the-nodes-clock": Defect(
        "Rule 1: a deadline allows for a slow worker clock, but not also for a fast node clock.",
        "handles",
        edit(deadline._for_any_drift, "(_MILLION + drift_ppm)", "_MILLION"),
    ),
    "goodbye-before-the-deadline": Defect(
        "Rule 1: a graceful shutdown does not wait for a worker's deadline.",
        "handles",
        several(
            attribute(LastReleases, "run", lambda _: _waits_for_nothing),
            attribute(RemoteWorker, "wait_stopped", lambda _: _waits_for_nothing),
        ),
    ),
    "deadline-overtakes-events": Defect(
        "Rule 2: a worker accepts later deadlines while earlier events are still queued.",
        "handles",
        attribute(NodeLink, "_apply", _applies_later),
    ),
    "deadline-without-the-events": Defect(
        "Rule 2: a node grants deadlines without reporting the handles that have ended.",
        "workers",
        attribute(RemoteWorker, "note_ended", lambda _: lambda self, handle: None),
    ),
    "closed-connection-is-a-release": Defect(
        "Rule 3: a node takes a worker's sessions away as soon as its connection ends.",
        "handles",
        attribute(RemoteWorker, "disconnect", _loses_at_once),
    ),
    "release-not-confirmed": Defect(
        "Rule 3: a node asks a worker for a release, but does not wait for the confirmation.",
        "handles",
        attribute(RemoteWorker, "release", lambda _: _only_asks),
    ),
    "failed-release-costs-all-sessions": Defect(
        "Rule 4: a worker that fails one release loses all its sessions.",
        "handles",
        attribute(RemoteWorker, "fail_release", lambda _: lambda self, handle, problem: self.lose()),
    ),
    "lost-worker-costs-the-others": Defect(
        "Rule 4: when one worker's deadline passes, all workers of its node lose their sessions.",
        "handles",
        attribute(RemoteWorker, "lose", _loses_all),
    ),
    "dead-worker-keeps-its-sessions": Defect(
        "Rule 4: the sessions of a lost worker are neither detached nor reassigned.",
        "workers",
        edit(reconciler.next_step, "if facts.is_callers:", "if facts.is_callers or facts.is_owned:"),
    ),
    "detach-spares-the-handle": Defect(
        "Rule 2: a queued detach disowns a session that has got a handle since, and the handle stays live.",
        "workers",
        several(
            attribute(Reconciler, "_detach", lambda _: _detaches_later_regardless),
            attribute(HandleRegistry, "_removed", _unless_detached),
        ),
    ),
    "cancellation-stays-in-the-worker": Defect(
        "A worker does not tell its node that a call was cancelled, so the call goes on.",
        "workers",
        attribute(NodeLink, "cancel", lambda _: lambda self, request: None),
    ),
    "dead-workers-calls-go-on": Defect(
        "A node finishes the running calls of a worker whose connection has ended.",
        "workers",
        edit(WorkerLink.connection_lost, "self._cancel_call", "id"),
    ),
    "saves-race-each-other": Defect(
        "A handle's saves do not take turns, so one that is retried overwrites a later one.",
        "handle_values",
        attribute(WriteQueue, "save", lambda _: lambda self, save, write: write(save)),
    ),
    "saves-starve-their-handle": Defect(
        "Waiting saves are not merged, so a renewal or a logout waits for a commit of each.",
        "handle_writes",
        edit(WriteQueue.save, "if self.turns.is_free:", "if True:"),
    ),
    "no-arrival-after-a-pause": Defect(
        "Sessions that came back with the lease while no worker was there are never offered to `on_arrival`.",
        "arrivals",
        attribute(reconciler, "_CLIENT_MAY_STAY", lambda reasons: reasons - {LEASE_LAPSED}),
    ),
    "late-last-value-ignored": Defect(
        "A node ignores the last value from a worker that has missed its deadline.",
        "last_values",
        edit(RemoteWorker.note_last_value, "number in self._lost", "False"),
    ),
    "last-value-waits-for-a-move": Defect(
        "A last value stays in memory until its session is moved or bound again.",
        "last_values",
        attribute(HandleReleases, "_save_soon", lambda _: lambda self, entry: None),
    ),
}
OVERLOAD_MUTANTS: dict[str, Defect] = {
    "arrivals-not-paced": Defect(
        "A worker starts `on_arrival` for each session as soon as it reads the event.",
        "overload",
        attribute(HostCallbacks, "announce", lambda _: _announces_at_once),
    ),
    "worker-lost-in-one-step": Defect(
        "A node goes through all handles of a lost worker in one step of its event loop.",
        "overload",
        attribute(worker, "run_in_slices", lambda _: _in_one_step),
    ),
    "refused-call-is-sent": Defect(
        "A call stays in its worker's line after it has raised `Unavailable`, and is sent when its turn comes.",
        "host_rules",
        edit(Connection._miss_turn, "self._discard(call)", "pass"),
    ),
    "waiting-calls-forgotten": Defect(
        "A worker does not send its waiting calls when the node has answered earlier ones.",
        "overload",
        edit(Connection._answered, "self._send_waiting()", "pass"),
    ),
    "deadline-amid-the-slices": Defect(
        "Rule 2: a node grants a deadline while it is still ending the worker's handles in slices.",
        "workers",
        attribute(RemoteWorker, "renew", _renews_regardless),
    ),
}
