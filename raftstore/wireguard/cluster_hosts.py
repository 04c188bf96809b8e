"""The hosts that a gateway must go on to reach without the tunnel, whatever lies behind its clients."""

from __future__ import annotations

import contextlib
from ipaddress import ip_address

from raftstore.config import Address, WireguardTable
from raftstore.errors import Unavailable
from raftstore.store.gateway_api import Node
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.resolver import BackgroundResolver


class ClusterHosts:
    """Finds the addresses of the nodes, and those that the table [wireguard] names."""

    def __init__(self, node: Node, settings: WireguardTable) -> None:
        self._node = node
        self._names = BackgroundResolver()
        named = {settings.address: "the virtual IP", settings.health_address: "the host in health_address"}
        self._named = {ip_address(address): whose for address, whose in named.items() if address}

    async def find(self) -> dict[kernel.Address, str]:
        """Return for each address whose it is. A name that cannot be looked up within `LOOKUP_WAIT_S` is left out."""
        nodes = {node.peer: node.id for node in self._node.config.nodes}
        with contextlib.suppress(Unavailable):  # A node that does not run knows only its file.
            if (cluster_map := self._node.cluster_map()) is not None:
                nodes |= {Address.parse(member.address): member.node_id for member in cluster_map.members}
        self._names.keep_only(nodes)
        await self._names.wait_for(nodes)
        of_nodes = {ip: f"node {node_id}" for place, node_id in nodes.items() for ip in self._names.addresses(place)}
        return of_nodes | self._named
