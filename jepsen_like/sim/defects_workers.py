"""Defects in the rules for workers. The rules are numbered as in raftstore/store/node/workers/deadline.py."""

from __future__ import annotations

import asyncio
from typing import Any

from jepsen_like.sim.defects import Defect, attribute, several
from jepsen_like.sim.virtual_time import MS
from raftstore.client.worker.link import NodeLink
from raftstore.store.node.host.arrivals import Arrivals
from raftstore.store.node.releases import Releases
from raftstore.store.node.workers import deadline
from raftstore.store.node.workers.deadline import Deadline
from raftstore.store.node.workers.worker import RemoteWorker

LATE_S = 5


def _counts_from_the_answer(self: Any, asked_ns: int, valid_ms: int) -> int:
    return int(self._now_ns() + valid_ms * MS)


def _beyond_the_lease(self: Any) -> int:
    return int(self._runtime.clock.now_ns() + LATE_S * 1_000 * MS)


def _one_clock_drifts(duration_ns: int, drift_ppm: int) -> int:
    return duration_ns * (1_000_000 - drift_ppm) // 1_000_000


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
        for worker in list(self.bindings.workers):
            original(worker)

    return lose


WORKER_MUTANTS: dict[str, Defect] = {
    "deadline-counts-from-the-answer": Defect(
        "Rule 1: a worker measures its deadline from the response instead of from before its request.",
        "handles",
        attribute(NodeLink, "_deadline_ns", lambda _: _counts_from_the_answer),
    ),
    "deadline-beyond-the-lease": Defect(
        "Rule 1: a node grants a deadline that ends after its own lease.",
        "handles",
        attribute(Deadline, "_limit_ns", lambda _: _beyond_the_lease),
    ),
    "deadline-trusts-the-nodes-clock": Defect(
        "Rule 1: a deadline allows for a slow worker clock, but not also for a fast node clock.",
        "handles",
        attribute(deadline, "_for_any_drift", lambda _: _one_clock_drifts),
    ),
    "goodbye-before-the-deadline": Defect(
        "Rule 1: a graceful shutdown does not wait for a worker's deadline.",
        "handles",
        several(
            attribute(Releases, "release_all", lambda _: _waits_for_nothing),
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
        "handles",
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
        attribute(Arrivals, "orphan", lambda _: lambda self, handle: None),
    ),
}
