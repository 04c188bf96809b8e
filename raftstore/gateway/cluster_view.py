"""What a `Gateway` has last learnt about its cluster. It asks once a second, and not once for each client."""

from __future__ import annotations

from raftstore.gateway.node_view import NodeView
from raftstore.routing import Placement
from raftstore.store.node.node import Node

LEASE = "timing.lease_ttl_ms"


class ClusterView:
    """The cluster time, the length of a lease, and the gateways that could take clients."""

    def __init__(self, node: Node, view: NodeView) -> None:
        self._node = node
        self._view = view
        self.time_ms = 0
        self.lease_ns = 0  # how long the longest lease lasts, as far as `refresh_lease` has seen
        self.creators = Placement({})  # the gateways that create the sessions of new clients
        self.refuges = Placement({})  # the gateways that get the clients of this one while it is unhealthy

    def refresh(self) -> None:
        """Ask the node, which must have caught up."""
        self.time_ms = self._view.leases().cluster_time_ms
        self.refresh_lease()
        self.creators = self._node.successors()
        self.refresh_refuges()

    def refresh_lease(self) -> None:
        """Ask only how long a lease lasts. The cluster map counts, whatever cluster.conf says."""
        cluster_map = self._node.cluster_map()
        assert cluster_map is not None
        lease_ms = int(dict(cluster_map.settings)[LEASE])
        self.lease_ns = max(self.lease_ns, lease_ms * 1_000_000)  # Others may still hold a longer one of before.

    def refresh_refuges(self) -> None:
        """Ask only which other gateways are healthy."""
        self.refuges = self._view.healthy_others()
