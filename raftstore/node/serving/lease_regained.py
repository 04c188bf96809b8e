"""Returns a low-level program's sessions to `on_assigned` when the node regains its lease.

A node that loses its lease stops acting for all sessions, and notifies the program through `on_fenced`. If no other
node takes them over, they are still bound here afterwards. The other nodes see a live owner, so without this module no
node would serve them. For a host's sessions, it only tells `node/handles/reconciler.py` to look.

**Why no other node acts for a session that comes back.** The node holds a lease again, so its replica has applied the
renewal, and with it every earlier takeover. That state names this same process as the one that bound the session. From
here on, the usual rules for a session in the owned set apply (`raftstore/core/lease.py`). A takeover must wait until
the new lease expires. A transfer needs a freeze by this process, and no session comes back while such a proposal is
undecided. Reading the state and updating the owned set happen in one iteration of the node's event loop. If the
watchdog fences in between, it revokes the lease too.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Sequence

from raftstore.core.lease import LOOP_STALLED
from raftstore.core.replica import LATE_BINDINGS_MAX
from raftstore.node.requests.admission import Admission
from raftstore.node.requests.scans import living, living_sessions
from raftstore.node.serving.application import Applications
from raftstore.node.serving.departures import Act, Departures
from raftstore.ownership import ATTACHED, SessionRecord, to_session
from raftstore.ownership.sweep import TTL_EXPIRED
from raftstore.ownership.transitions import standing

UNDECIDED_AGAIN_S = 0.05  # how often to recheck a session that the node was giving up when it could have come back


class LeaseRegained:
    """Reports the sessions that are still here after each gap in the lease. Only the node's event loop uses it."""

    def __init__(
        self,
        runtime: Admission,
        application: Applications,
        departures: Departures,
        assigned: Callable[[SessionRecord], None],
    ) -> None:
        """`assigned` reports a session that is waiting here without a binding."""
        self._runtime = runtime
        self._application = application
        self._departures = departures
        self._assigned = assigned
        self._gaps_seen: int | None = None  # None before the first lease
        self._task: asyncio.Task[None] | None = None
        self._postponed: dict[str, None] = {}  # sessions to reconsider. A timer runs while there are any.
        self._late: OrderedDict[str, int] = OrderedDict()  # the versions of bindings that the program has not accepted

    def tick(self) -> None:
        """Start reporting sessions if the lease is back. Call this after each entry, and periodically."""
        core = self._runtime.core
        gaps = core.owned.fences + core.raft.snapshots_installed  # A snapshot can also hide a new binding.
        if gaps == self._gaps_seen or not self._may_act():
            return
        is_back = self._gaps_seen is not None
        self._gaps_seen = gaps
        self._application.handles.look_at_all()  # Only now is this node's copy of the sessions up to date.
        if is_back and self._application.follows_gaps():
            self.cancel()
            self._task = asyncio.get_running_loop().create_task(self._decide_all())

    def note_lost(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        """Restore sessions that the node lost even though it kept its lease. Call this after `on_fenced`."""
        if reason == LOOP_STALLED:
            self.tick()
        elif reason == TTL_EXPIRED and self._application.follows_gaps() and self._may_act():
            for session_id, _ in lost:  # A renewal may have arrived late.
                if record := living(self._runtime, session_id, self._runtime.node_id):
                    self.reconsider(record)

    def reconsider(self, record: SessionRecord) -> None:
        """Decide again about a session that is not being served, as when its renewal was applied late.

        The decision waits while the node is giving the session up, because that may fail, and while it has no quorum.
        """
        core = self._runtime.core
        if not core.lease.may_act or core.is_stopping:
            return  # The next lease starts over with all sessions.
        if not (core.raft.has_quorum and self._decide(record)):
            self._postpone(record.session_id)

    def _postpone(self, session_id: str) -> None:
        if not self._postponed:
            asyncio.get_running_loop().call_later(UNDECIDED_AGAIN_S, self._reconsider_postponed)
        self._postponed[session_id] = None

    def _reconsider_postponed(self) -> None:
        postponed, self._postponed = self._postponed, {}
        for session_id in postponed:
            if record := living(self._runtime, session_id, self._runtime.node_id):
                self.reconsider(record)

    def cancel(self) -> None:
        """Stop reporting sessions."""
        if self._task is not None:
            self._task.cancel()

    def note_late(self, record: SessionRecord) -> None:
        """Exclude a binding that was committed late. `on_late_commit` decides about it."""
        self._late[record.session_id] = record.state_version
        self._late.move_to_end(record.session_id)
        if len(self._late) > LATE_BINDINGS_MAX:
            self._late.popitem(last=False)

    def is_late(self, record: SessionRecord) -> bool:
        """Return whether this binding was committed late, and the program has not accepted it."""
        return self._late.get(record.session_id) == record.state_version

    def note_accepted(self, record: SessionRecord) -> None:
        """Treat a late binding like any other, because the program has accepted it."""
        self._late.pop(record.session_id, None)

    def _may_act(self) -> bool:
        core = self._runtime.core
        return core.lease.may_act and core.raft.has_quorum and not core.is_stopping

    async def _decide_all(self) -> None:
        async for record in living_sessions(self._runtime, self._runtime.node_id):
            if not self._decide(record):
                self._postpone(record.session_id)

    def _decide(self, record: SessionRecord) -> bool:
        """Notify the program of one of this node's sessions if necessary.

        Returns False if it is too early to decide.
        """
        runtime = self._runtime
        core = runtime.core
        if not core.lease.may_act or not self._departures.allows(record.session_id, Act.SERVE):
            return False
        if standing(runtime.machine, record, core.cluster_clock.now_ms()) is not None:
            return True  # It has expired.
        if core.replica.waits_here(record):
            self._assigned(record)  # The program may have tried to resume it and failed.
        elif self._is_left_bound(record) and core.replica.confirm(record):
            self._application.accept([to_session(record)])
        return True

    def _is_left_bound(self, record: SessionRecord) -> bool:
        """Return whether this process bound the session for a low-level caller, but is not acting for it."""
        is_ours = record.state == ATTACHED and record.owner_inc == self._runtime.incarnation
        is_callers = is_ours and not self._application.handles.is_hosts(record.session_id)
        return is_callers and not self.is_late(record) and record.session_id not in self._runtime.owned
