"""What both kinds of gateway ask their node beyond its public methods."""

from __future__ import annotations

from collections.abc import Callable, KeysView

from raftstore.routing import Placement
from raftstore.store.node.attached_gateway import Steering
from raftstore.store.node.leases import Leases, read_leases
from raftstore.store.node.node import Node
from raftstore.store.node.successors import owner_of

WELL_FOR_MS = 10_000  # A gateway gets the clients of another one only after it has been healthy for so long.


class NodeView:
    """Typed answers of a running node. Nothing here changes a session."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._runtime = node._runtime
        self._runtime.comeback.is_wanted = False  # After an outage a gateway itself binds those whom it still serves.

    @property
    def incarnation(self) -> str:
        """What tells this process of the node from all others, as a report names it."""
        return f"{self._runtime.incarnation:016x}"

    def now_ns(self) -> int:
        """Return the time on the clock by which the node counts its lease."""
        return self._runtime.clock.now_ns()

    def leases(self) -> Leases:
        """Return the leases of all nodes. Raises Unavailable if the node does not run."""
        return self._node._call(read_leases)

    def names_changed(self, former: int, later: int) -> list[str] | None:
        """Return the names in which two versions of the shared table may differ, or None if nobody knows that."""
        return self._node._call(lambda runtime: runtime.machine.table_journal.between(former, later))

    def not_held(self, session_ids: KeysView[str]) -> list[str]:
        """Return those of the sessions that are not on the node's list. It owns the others, by all that it knows."""
        return self._runtime.owned.lacking(session_ids)

    def on_lease(self, callback: Callable[[], object]) -> None:
        """Call this on the gateway's loop whenever the node's lease has been renewed."""
        self._runtime.dispatcher.on_lease = callback

    def healthy_others(self) -> Placement:
        """Return the gateways that may get clients of this one."""
        return self._node.successors(well_for_ms=WELL_FOR_MS)

    def owner_of(self, session_id: str) -> str | None:
        """Return who owns a session as far as this node knows, or None if there is none or it has ended."""
        return owner_of(self._runtime, session_id)

    def steer(self, steering: Steering) -> None:
        """Tell the node where the network brings the packets of clients."""
        self._runtime.steering = steering

    def disk_problem(self) -> str | None:
        """Return a problem while the node refuses new sessions because of its disk. It stops if that gets worse."""
        return None if self._runtime.core.why_storage_refuses() is None else "its disk is short of space, or too slow"

    def why_drained(self) -> str | None:
        """Return a sentence if the node is drained, or None."""
        record = self._runtime.machine.nodes.get(self._node.node_id)
        is_drained = record is not None and record.draining
        return "it is drained, and takes no clients until it is restarted" if is_drained else None
