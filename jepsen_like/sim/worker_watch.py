"""Checks during the run that a fault affects only its own worker. Both checks apply only if the node is healthy.

- A worker without a fault keeps its deadline, whatever happens to the others.
- The sessions of a dead or stuck worker are detached or reassigned soon after its deadline.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from jepsen_like.sim.process import Process
from jepsen_like.sim.virtual_time import MS
from jepsen_like.sim.worker_program import WorkerProgram
from jepsen_like.sim.world import World
from raftstore.store.node.host.handles import WORKER_LOST, BaseHandle
from raftstore.store.node.host.writes import is_same_binding

MARGIN_NS = 100 * MS  # A node whose own ownership expires sooner than this may fail to renew a deadline in time.
COMMIT_LEASES = 2  # A node that keeps its lease commits an operation within this many leases.


class NodeHealth:
    """Tracks how long a process has been continuously able to grant deadlines."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._until_ns = 0
        self._strained_at = 0
        process.on_event = self._poll

    def _poll(self) -> None:
        process = self._process
        previous_ns, self._until_ns = self._until_ns, process.runtime.owned.own_until_ns
        if min(previous_ns, self._until_ns) < process.loop.clock() + MARGIN_NS:
            self._strained_at = process.world.scheduler.now

    def is_good_since(self, since: int) -> bool:
        process, life = self._process, self._process.life
        if life.is_dead or process.is_stopping or process.runtime is None:
            return False
        self._poll()
        return max(self._strained_at, life.paused_until, life.stalled_until) < since


class WorkerWatch:
    """Checks the rules above. `workers_of` returns every worker that a process's machine has ever had."""

    def __init__(self, world: World, workers_of: Callable[[Process], Sequence[WorkerProgram]]) -> None:
        self._world = world
        self._workers_of = workers_of
        self._health: dict[Process, NodeHealth] = {}

    def started(self, process: Process) -> None:
        self._health[process] = NodeHealth(process)

    @property
    def _deadline_max_ns(self) -> int:
        return self._world.slowest_timing["loop_stall_max_ms"] * MS

    @property
    def timeout_ns(self) -> int:
        """How long a worker's sessions may wait after it dies."""
        return self._deadline_max_ns + COMMIT_LEASES * self._world.slowest_timing["lease_ttl_ms"] * MS

    def lapsed(self, worker: WorkerProgram) -> None:
        """Check that the worker had a reason to lose its deadline."""
        since = self._world.scheduler.now - 2 * self._deadline_max_ns
        has_cause = worker.life.is_dead or worker.is_stopping or worker.troubled_until > since
        if not has_cause and self._health[worker.process].is_good_since(since):
            self._world.violation("workers", f"{worker.name} lost its deadline, although it and its node are healthy")

    def expect_stop(self, worker: WorkerProgram) -> None:
        """Schedule checks of the sessions of a worker that is about to be killed or paused."""
        process, now = worker.process, self._world.scheduler.now
        if process.runtime is None:
            return
        for served in worker.live_handles():
            handle = process.runtime.bindings.current(served.session_id)
            if handle is not None and handle.binding == served.binding:
                self._world.later(self.timeout_ns, self._check_taken, worker, handle, now)

    def _check_taken(self, worker: WorkerProgram, handle: BaseHandle, since: int) -> None:
        """Check that the session was taken away. `handle` is the node's copy; skip it if something else ended it."""
        process, session_id = worker.process, handle.session_id
        has_stood_still = worker.stopped_at <= since and not worker.is_running
        if not has_stood_still or not self._health[process].is_good_since(since):
            return
        record = process.core.replica.machine.sessions.get(session_id)
        if record is None or not is_same_binding(record, handle._record) or handle.reason not in (None, WORKER_LOST):
            return
        others = [other for other in self._workers_of(process) if other is not worker]
        may_have_got_it = (other.has_had(session_id, since) or other.troubled_until > since for other in others)
        if handle.reason is None or not any(may_have_got_it):
            detail = f"{session_id} is neither detached nor reassigned, although {worker.name} stopped at {since}"
            self._world.violation("workers", detail)
