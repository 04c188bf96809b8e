"""The leases of all nodes as typed values. Safety decisions read these, and never the status, which is for people."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftstore.store.ownership.records import acts_until_ms

if TYPE_CHECKING:
    from raftstore.store.node.runtime import Runtime


class Lease(NamedTuple):
    """The lease of one node, as this replica knows it."""

    is_live: bool  # whether its present process holds the lease
    has_left: bool  # whether it has shut down gracefully
    may_act_ms: int  # for how long it may still act. This counts its former processes, too.


class Leases(NamedTuple):
    """The leases at one moment."""

    cluster_time_ms: int
    by_node: dict[str, Lease]


def read_leases(runtime: Runtime) -> Leases:
    """Return the leases of all nodes that the cluster knows. This must run on the node's event loop."""
    now_ms = runtime.core.cluster_clock.now_ms()
    by_node = {
        node_id: Lease(
            is_live=not node.left and node.lease_until_ms > now_ms,
            has_left=node.left,
            may_act_ms=max(0, acts_until_ms(node) - now_ms),
        )
        for node_id, node in runtime.machine.nodes.items()
    }
    return Leases(now_ms, by_node)
