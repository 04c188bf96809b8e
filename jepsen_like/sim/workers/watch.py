"""Checks the node's side of its workers during the run.

After each step, the node's copy of each live handle is in its owned set, or its lease has ended. A worker learns of a
removal only through that copy. A node must also send the `release` event of a handle that has ended before it grants a
deadline. The other rules apply only if the node is healthy:

- A worker without a fault keeps its deadline, whatever happens to the others.
- The sessions of a dead or stuck worker are detached or reassigned soon after its deadline.

Each exemption quotes the manual.
"""

from collections.abc import Callable, Sequence
from functools import partial

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.arrival_watch import is_behind_full_backlog
from jepsen_like.sim.hosts.health import HostWatch
from jepsen_like.sim.hosts.rebind_traffic import connection_of
from jepsen_like.sim.workers.program import WorkerProgram
from raftstore.host.handle import WORKER_LOST
from raftstore.node.handles.entries import HandleEntry
from raftstore.node.handles.writes import is_bound_to


class WorkerWatch:
    """Checks the rules above. `workers_of` returns every worker that a process's machine has ever had."""

    def __init__(
        self, world: World, nodes: HostWatch, workers_of: Callable[[Process], Sequence[WorkerProgram]]
    ) -> None:
        self._world = world
        self._nodes = nodes
        self._workers_of = workers_of

    def started(self, process: Process) -> None:
        process.on_event.append(partial(self._check_listed, process))

    def _check_listed(self, process: Process) -> None:
        """Check that the node has not taken a session out of its owned set without ending the handle."""
        owned, registry = process.runtime.owned, process.runtime.registry
        for session_id in owned.lacking(registry.index.live.keys()):
            handle = registry.index.live[session_id].handle
            # After a gap in the lease the handles end in slices. Until then their worker must get no new deadline.
            # Allowed by docs/concepts/special-cases.md, "Slow workers": "Until each of those handles has ended and its
            # event is queued, the node answers requests for a deadline with 0."
            has_had_gap = registry.is_fencing and not self._has_deadline(process, handle.worker.requests.asked_by)
            # Allowed by docs/concepts/never-two.md, "Workers": "The deadline ends before the node's right does."
            has_lease = owned.own_until_ns > process.loop.clock() and not has_had_gap
            if handle.reason is None and has_lease:
                self._world.violation(
                    "workers", f"{session_id} has left the owned set of {process.name}, but its handle lives"
                )

    def _has_deadline(self, process: Process, name: str) -> bool:
        """Ask the worker itself, because the node also counts a deadline that it has then withheld."""
        now = self._world.scheduler.now
        return any(one.name == name and one.deadline_at > now for one in self._workers_of(process))

    def lapsed(self, worker: WorkerProgram) -> None:
        """Check that the worker had a reason to lose its deadline.

        Allowed by docs/reference/hosts.md, "When a worker or its node fails": "A worker stops, dies or hangs."
        Allowed by docs/concepts/special-cases.md, "Slow workers": "The worker is paused, or reads slowly. A late
        answer only shortens its deadline, by rule 1."
        Allowed by docs/reference/worker-protocol.md, "The rules": "When the connection ends, drop all handles and the
        deadline."
        Allowed by docs/reference/worker-protocol.md, "Errors": "It is also closed when 32 MiB of output are waiting for
        you to read."
        """
        since = self._world.scheduler.now - 2 * self._nodes.deadline_max_ns
        has_cause = worker.life.is_dead or worker.is_stopping or worker.is_overrun or worker.troubled_until > since
        if not has_cause and self._nodes.is_good_since(worker.process, since):
            self._world.violation("workers", f"{worker.name} lost its deadline, although it and its node are healthy")

    def expect_stop(self, worker: WorkerProgram) -> None:
        """Schedule checks of the sessions of a worker that is about to be killed or paused."""
        process, now = worker.process, self._world.scheduler.now
        if process.runtime is None:
            return
        for served in worker.live_handles():
            entry = process.runtime.registry.index.live.get(served.session_id)
            if entry is not None and connection_of(entry.handle.binding) == connection_of(served.binding):
                self._world.later(self._nodes.timeout_ns, self._check_taken, worker, entry, now)

    def _check_taken(self, worker: WorkerProgram, entry: HandleEntry, since: int) -> None:
        """Check that the session was taken away."""
        process, session_id, handle = worker.process, entry.session_id, entry.handle
        # Allowed by docs/reference/worker-protocol.md, "The rules": "You may serve the others again under the next
        # deadline."
        has_stood_still = worker.stopped_at <= since and not worker.is_running
        if not has_stood_still or not self._nodes.is_good_since(process, since):
            return
        record = process.core.replica.machine.sessions.get(session_id)
        if record is None or not is_bound_to(record, entry):
            return
        # A move or a call has ended the handle first, and has then failed. See also `hosts/arrival_watch.py`.
        # Allowed by `SessionHost.__init__`: "Omit it if only the client can open a connection; such sessions then wait
        # for `reconnect`."
        if handle.reason not in (None, WORKER_LOST):
            return
        if is_behind_full_backlog(process, session_id):
            return
        # The binding may stay as it is. A worker with a fault may not have read the arrival yet.
        # Allowed by docs/reference/hosts.md, "When a worker or its node fails": "Its sessions go to the workers that
        # have `on_arrival`."
        others = [other for other in self._workers_of(process) if other is not worker]
        may_have_got_it = (_may_have_got(other, session_id, since) for other in others)
        if handle.reason is None or not any(may_have_got_it):
            detail = f"{session_id} is neither detached nor reassigned, although {worker.name} stopped at {since}"
            self._world.violation("workers", detail)


def _may_have_got(worker: WorkerProgram, session_id: str, since: int) -> bool:
    return worker.has_had(session_id, since) or (worker.options.has_on_arrival and worker.troubled_until > since)
