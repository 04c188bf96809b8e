"""Gives the program its sessions back when the node's lease has come back.

A node that loses its lease stops acting for all sessions, and tells the program with `on_fenced`. If nobody takes them
over, they are still bound here afterwards. The others see a living owner, so without this file nobody would serve them.

**Why no other node acts for a session that comes back.** The node holds a lease again, so its replica has applied the
renewal, and with it every takeover before. That state names this very process as the one that has bound the session.
From here on all is as for any session on the list (`raftstore/store/core/lease.py`). A takeover has to wait for the end
of the new lease. A transfer needs a freeze by this process, and no session comes back while such a proposal is
undecided. The look at the state and the change of the list happen in one turn of the node's event loop. If the watchdog
fences in between, it takes the lease away too.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Sequence
from typing import TYPE_CHECKING

from raftstore.store.core.lease import LEASE_LAPSED, LOOP_STALLED
from raftstore.store.core.replica import LATE_BINDINGS_MAX
from raftstore.store.node.session_lists import living, living_sessions
from raftstore.store.ownership import ATTACHED, SessionRecord, to_session
from raftstore.store.ownership.sweep import TTL_EXPIRED
from raftstore.store.ownership.transitions import standing

if TYPE_CHECKING:
    from raftstore.store.node.runtime import Runtime

UNDECIDED_AGAIN_S = 0.05  # how often the node looks at a session that it was giving up when its lease came back


class Comeback:
    """Names the sessions that are still here after each gap in the lease. Only the node's event loop uses it."""

    def __init__(self, node: Runtime) -> None:
        self._node = node
        self.is_wanted = True  # False if the library itself has `on_assigned`, and no program hears of a session
        self._gaps_seen: int | None = None  # None before the first lease
        self._task: asyncio.Task[None] | None = None
        self._late: OrderedDict[str, int] = OrderedDict()  # the versions of bindings that the program has not accepted

    def tick(self) -> None:
        """Begin if the lease is back. Call this after each entry, and now and then."""
        core = self._node.core
        gaps = core.owned.fences + core.raft.snapshots_installed  # A snapshot, too, can leave a binding untold.
        if gaps == self._gaps_seen or not self._may_act():
            return
        is_back = self._gaps_seen is not None
        self._gaps_seen = gaps
        if is_back and self._is_heard():
            self.cancel()
            self._task = asyncio.get_running_loop().create_task(self._name_all())

    def note_lost(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        """Bring sessions back that the node has lost although it has kept its lease. Call this after `on_fenced`."""
        if reason == LOOP_STALLED:
            self.tick()
        elif reason == TTL_EXPIRED and self._is_heard() and self._may_act():  # A renewal may have come late.
            for session_id, _ in lost:
                if record := living(self._node, session_id, self._node.node_id):
                    self._name(record)

    def _is_heard(self) -> bool:
        return self._node.bindings.is_used or (self.is_wanted and bool(self._node.dispatcher.on_assigned))

    def cancel(self) -> None:
        """Name no further session."""
        if self._task is not None:
            self._task.cancel()

    def note_late(self, record: SessionRecord) -> None:
        """Leave a binding out that was committed late. `on_late_commit` decides about that one."""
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
        core = self._node.core
        return core.lease.may_act and core.raft.has_quorum and not core.is_stopping

    async def _name_all(self) -> None:
        node = self._node
        undecided = [one.session_id async for one in living_sessions(node, node.node_id) if not self._name(one)]
        while undecided and node.core.lease.may_act:  # Otherwise all begins anew with the next lease.
            await asyncio.sleep(UNDECIDED_AGAIN_S)
            records = filter(None, (living(node, session_id, node.node_id) for session_id in undecided))
            undecided = [record.session_id for record in records if not self._name(record)]

    def _name(self, record: SessionRecord) -> bool:
        """Tell the program of a session of this node if it has to. Returns False if it is too early to know."""
        node = self._node
        core = node.core
        if not core.lease.may_act or core.owned.is_giving_up(record.session_id):
            return False
        if standing(node.machine, record, core.cluster_clock.now_ms()) is not None:
            return True  # Its time is over.
        if core.replica.waits_here(record):
            node.assigned(record)  # The program may have tried in vain to take it up.
        elif self._is_left_bound(record):
            self._bring_back(record)
        return True

    def _bring_back(self, record: SessionRecord) -> None:
        node = self._node
        if not (self.is_wanted and node.dispatcher.on_assigned) and node.dispatcher.take_up is None:
            node.core.replica.detach_later(record, LEASE_LAPSED)  # Its handle has ended, so its client must reconnect.
        elif node.core.replica.confirm(record):
            node.dispatcher.assigned(to_session(record), taken_over=True)

    def _is_left_bound(self, record: SessionRecord) -> bool:
        """Return whether this very process has bound the session, and does not act for it."""
        is_ours = record.state == ATTACHED and record.owner_inc == self._node.incarnation
        return is_ours and not self.is_late(record) and record.session_id not in self._node.owned
