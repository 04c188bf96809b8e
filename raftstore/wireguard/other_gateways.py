"""What a gateway's data path must know about the other gateways, because all of them have the virtual IP."""

import contextlib
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from raftstore.config import Address
from raftstore.errors import Unavailable
from raftstore.node.gateway_api import GatewayApi
from raftstore.system import ip_stack
from raftstore.wireguard.resolver import BackgroundResolver

# How many of its addresses a gateway reports to the others, in `floating` mode with NAT. While it is a standby, clients
# cannot reach it at any other address.
REPORTED_ADDRESSES_MAX = 8


class KnownGateways(NamedTuple):
    """The cluster as a data path sees it."""

    # Until the node belongs to a cluster, the virtual IP may be the address of the server that is about to be replaced.
    is_member: bool = False
    addresses: frozenset[ip_stack.Address] = frozenset()  # of the gateways, for which NAT must not use the virtual IP


def reported_addresses(addresses: Iterable[ip_stack.Address]) -> str:
    """Format the first of this machine's addresses for the gateway's report."""
    return " ".join([str(address) for address in addresses][:REPORTED_ADDRESSES_MAX])


class MembershipWatch:
    """Tracks the cluster map, DNS and the gateways' reports. Call the methods from the event loop.

    The map has one address per gateway. The gateway's report lists the others, such as those of the other IP version.
    """

    def __init__(self, store: GatewayApi) -> None:
        self._store = store
        self._names = BackgroundResolver()

    def poll(self) -> KnownGateways:
        """Return what is known now. This never blocks, so a new host name takes effect in a later call."""
        node = self._store.node
        cluster_map = None
        with contextlib.suppress(Unavailable):  # A node that is not running has only its cluster.conf.
            cluster_map = node.cluster_map()
        if cluster_map is None:
            places = {each.id: each.peer for each in node.config.nodes}
        else:
            places = {member.node_id: Address.parse(member.address) for member in cluster_map.members if member.owns}
        self._names.keep_only(places.values())
        named = (address for place in places.values() for address in self._names.addresses(place))
        reported = (address for node_id in places for address in self._reported_by(node_id))
        return KnownGateways(cluster_map is not None, frozenset((*named, *reported)))

    def _reported_by(self, node_id: str) -> Iterator[ip_stack.Address]:
        with contextlib.suppress(Unavailable, ValueError):  # A newer release may report something that we cannot parse.
            for text in self._store.report.addresses_of(node_id)[:REPORTED_ADDRESSES_MAX]:
                yield ip_address(ip_address(text).packed)  # strips the zone id, which can be any text
