"""What a gateway's data path must know of the other gateways, because all of them have the virtual IP."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from raftstore.config import Address
from raftstore.errors import Unavailable
from raftstore.store.gateway_api import GatewayApi
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.resolver import BackgroundResolver

# So many of its addresses a gateway tells the others, in `floating` with NAT. Clients reach it at no further one while
# it stands by.
REPORTED_ADDRESSES_MAX = 8


class Membership(NamedTuple):
    """The cluster as a data path sees it."""

    # Until the node belongs to a cluster, the virtual IP may be the address of the server that is about to be replaced.
    is_member: bool = False
    addresses: frozenset[kernel.Address] = frozenset()  # of the gateways, for which NAT must not use the virtual IP


def reported_addresses(addresses: Iterable[kernel.Address]) -> str:
    """Return how a gateway's report names the first of these addresses of its machine."""
    return " ".join([str(address) for address in addresses][:REPORTED_ADDRESSES_MAX])


class MembershipWatch:
    """Follows the cluster map, the name server and the gateways' reports. Call the methods in the event loop.

    The map names one address of each gateway. Its report names the others, such as those of another IP version.
    """

    def __init__(self, store: GatewayApi) -> None:
        self._store = store
        self._names = BackgroundResolver()

    def poll(self) -> Membership:
        """Return what is known now. This never waits, so a host name counts from a later call on."""
        node = self._store.node
        cluster_map = None
        with contextlib.suppress(Unavailable):  # A node that does not run knows only its file.
            cluster_map = node.cluster_map()
        if cluster_map is None:
            places = {each.id: each.peer for each in node.config.nodes}
        else:
            places = {member.node_id: Address.parse(member.address) for member in cluster_map.members if member.owns}
        self._names.keep_only(places.values())
        named = (address for place in places.values() for address in self._names.addresses(place))
        reported = (address for node_id in places for address in self._reported_by(node_id))
        return Membership(cluster_map is not None, frozenset((*named, *reported)))

    def _reported_by(self, node_id: str) -> Iterator[kernel.Address]:
        with contextlib.suppress(Unavailable, ValueError):  # A later release may report what is not known here.
            for text in self._store.report.addresses_of(node_id)[:REPORTED_ADDRESSES_MAX]:
                yield ip_address(ip_address(text).packed)  # without a scope, which is any text
