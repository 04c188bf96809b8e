"""Finds the clients that must leave the data path of a `Gateway` before the deadline of its gate may move.

`deadline.py` has the steps, and says why their order makes this safe.
"""

from __future__ import annotations

from collections.abc import Mapping

from raftstore.gateway.client_table import ClientTable
from raftstore.gateway.cluster_view import ClusterView
from raftstore.gateway.common import CommonParts
from raftstore.gateway.deadline import Look
from raftstore.gateway.health import Health
from raftstore.gateway.installed import Installed
from raftstore.gateway.loops import GUARD_S
from raftstore.gateway.reconciler import Reconciler
from raftstore.system.clock import SystemClock

GATE = "the gate"  # what looking is called in the log


class Guard:
    """Keeps the gate of one gateway open, and gives up if a client that must leave does not."""

    def __init__(
        self,
        common: CommonParts,
        table: ClientTable,
        installed: Installed,
        cluster: ClusterView,
        health: Health,
        reconciler: Reconciler,
    ) -> None:
        self._node = common.node
        self._view = common.view
        self._loops = common.loops
        self._sessions = common.sessions
        self._deadline = common.deadline
        self._lifecycle = common.lifecycle
        self._table = table
        self._installed = installed
        self._cluster = cluster
        self._health = health
        self._reconciler = reconciler
        self._matched_entries: Mapping[str, bytes] | None = None  # with which all clients agreed at the last look
        self._matched_revision = 0

    def note_lease(self) -> None:
        """Look at once, or the gate would shut long before a lease ends that a process has renewed as its last act.

        While clients are overdue the looks keep their pace, because `_is_stuck` counts them.
        """
        if not self._deadline.departures.overdue:
            self._loops.hurry(GATE)

    async def look(self) -> None:
        """Move the deadline of the gate to the end of the newest lease for which no foreign client is left."""
        until_ns = self._node.lease_until_ns  # before all that follows
        now_ns = SystemClock.now_ns()
        has_lease = until_ns > now_ns
        self._reconciler.read_table(self._node.table())
        if has_lease and until_ns == self._deadline.guarded_ns:
            return  # The deadline is right. If a client is lost meanwhile, the node says so.
        foreign = await self._find_foreign()
        for session_id in foreign:
            self._reconciler.enqueue(session_id)
        if has_lease:
            self._cluster.refresh_lease()
            self._health.ready_by(now_ns + self._cluster.lease_ns)
        if not self._installed.is_known or self._lifecycle.is_stopping:
            return
        clients_sum = "" if self._deadline.has_gate else self._table.checksum
        cleared = self._deadline.cleared(Look(until_ns, self._table.version, clients_sum), foreign)
        if not has_lease:
            self._deadline.departures.forgive_delay()  # Without a lease, this gateway keeps nobody from taking over.
        if self._is_stuck():
            # All clients of this node are cut off by now. So others had better take them over.
            stuck = self._deadline.departures.overdue[0]
            self._lifecycle.give_up(f"{stuck} is not served here any more, but cannot be removed from the data path")
        elif cleared is not None:
            self._deadline.advance(cleared)

    async def _find_foreign(self) -> list[str]:
        """Return the clients that must leave. This never waits, so no client is installed meanwhile."""
        foreign = []
        for session_id in self._suspects():
            session = None if self._node.owns(session_id) else await self._sessions.get(session_id)
            if self._reconciler.must_leave(session_id, session):
                foreign.append(session_id)
        return foreign

    def _suspects(self) -> list[str]:
        """Return the installed clients for which `may_stay` can be false. This is asked often, and must be quick.

        Behind a gate that was open, a client may stay if it has come by its present entry and its session is attached
        to this node. The latter holds for each session on the node's list: the node takes a session off the list before
        it counts a lease that stands later in the log (`Replica.apply`), and `look` has read the lease first.
        """
        installed = self._installed.clients
        if not self._deadline.guarded_ns:
            return list(installed)
        return list(dict.fromkeys((*self._with_other_entry(), *self._view.not_held(installed.keys()))))

    def _with_other_entry(self) -> list[str]:
        """Return the installed clients that have not come by their present entries.

        If there were none, there can be one only after a change of the table or of `Installed.revision`.
        """
        entries = self._table.entries
        if entries is self._matched_entries and self._installed.revision == self._matched_revision:
            return []
        installed = self._installed.clients
        found = [s for s, client in installed.items() if client.entry is None or client.entry != entries.get(s)]
        self._matched_entries = None if found else entries
        self._matched_revision = self._installed.revision
        return found

    def _is_stuck(self) -> bool:
        """Return whether none of the clients that hold the gate back has left for as long as a lease lasts."""
        return self._deadline.departures.looks_without_progress * GUARD_S * 10**9 > self._cluster.lease_ns
