"""Lets a node do the work that its lease obliges it to do, even while it refuses other callers.

As long as a node holds a lease, no other node may touch its sessions. If it refused to renew or move them, they would
expire there even though healthy nodes are available. An overloaded node therefore makes two exceptions:

- **Its disk is low on space, or slow.** It accepts every operation on a session that it already owns, and a drain.
  These need little space, and the node stores all other nodes' entries anyway. It accepts no new sessions from callers.
  It accepts a change to the shared table that adds no entry, so that a client can still be disabled or removed.
- **Callers have filled its queue.** Requests from a gateway, a drain or a takeover, and a host's renewals and last
  values (`Request.has_priority`), have a reserve beyond `limits.pending_ops_max`, which callers cannot use. Such
  requests are also accepted when disk space is low. A gateway that is low on disk space reports itself as unhealthy, so
  it is given clients only if no other gateway is healthier. An operation that takes a released session uses the reserve
  too, because its client has already been disconnected.

A stopping node holds its lease until its application has released all sessions, which can take a while. Until then it
accepts renewals, hand-overs and the writes of handles (`Request.passes_stop`).

A node without a majority or without a lease makes no exception. The machine validates these operations like all others.
"""

from typing import TYPE_CHECKING

from raftstore.errors import Unavailable
from raftstore.ownership.table_room import room_needed
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.core.core import Core
    from raftstore.core.proposals import Request


def why_not_taken(core: Core, request: Request | None = None) -> Unavailable | None:
    """Return why the node refuses this request now, or None if it accepts it. No request means any with priority."""
    refusal = core.why_not_taken()
    if refusal is not None and refusal.reason is Reason.OVERLOADED and passes_overload(core, request):
        return None
    if refusal is not None and refusal.reason is Reason.NODE_STOPPING and _passes_stop(core, request):
        return None
    return refusal


def _passes_stop(core: Core, request: Request | None) -> bool:
    if request is None or not request.passes_stop or not core.is_still_serving or core.stopped is not None:
        return False
    return core.raft.has_quorum and core.lease.is_held and core.proposals.has_reserve


def passes_overload(core: Core, request: Request | None) -> bool:
    """Return whether a node that holds its lease accepts this request even though it is overloaded."""
    if request is None or request.has_priority or request.is_released:
        return core.proposals.has_reserve
    return not core.proposals.is_full and (request.op.despite_the_disk or _adds_no_entry(core, request))


def _adds_no_entry(core: Core, request: Request) -> bool:
    if not request.op.changes_table:
        return False
    _, changes = request.fields
    return room_needed(core.replica.machine.table.entries, dict(changes)) <= 0
