"""Hosts whose addresses no client may use or cover. `wireguard add`, `doctor` and the gateways check against these."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from raftstore.config import Address, ClusterConfig, WireguardTable
from raftstore.members import ClusterMap
from raftstore.wireguard.clients.entry import Host, Network
from raftstore.wireguard.clients.routable import why_not_routable
from raftstore.wireguard.resolver import BackgroundResolver

Sites = Mapping[Host, Collection[Network]]  # the networks behind a client, keyed by each of its addresses


@dataclass(frozen=True)
class HostsInUse:
    """The hosts that the cluster and the gateways' machines must still reach outside the tunnel."""

    named: Mapping[Host, str] = field(default_factory=dict)  # Each value describes the owner, for messages.
    routers: Mapping[Host, Collection[Network]] = field(default_factory=dict)  # with the destinations of their routes

    def owners(self, sites: Sites) -> dict[Host, str]:
        """Return the owner of each address.

        A route to a site's network has the site's address as its next hop. That does not make the site a router.
        """
        routers = {}
        for router, destinations in self.routers.items():
            behind = sites.get(router, ())
            if others := [each for each in destinations if not self._leads_to_site(each, behind)]:
                routers[router] = f"a gateway's router for {others[0]}"
        return routers | dict(self.named)

    def _leads_to_site(self, destination: Network, behind: Collection[Network]) -> bool:
        if why_not_routable(destination) or any(host in destination for host in self.named):
            return False
        return any(map(destination.overlaps, behind))


class NamedHosts:
    """The nodes, and the addresses configured in [wireguard]. Call the methods from the event loop."""

    def __init__(self, settings: WireguardTable) -> None:
        self._settings = settings
        self._names = BackgroundResolver()

    async def find(
        self, config: ClusterConfig, cluster_map: ClusterMap | None, *, is_command: bool = False
    ) -> dict[Host, str]:
        """Return the owner of each address.

        While DNS is failing, a name keeps its last known addresses. A name that has never resolved is omitted.
        """
        nodes = {node.peer: node.id for node in config.nodes}
        if cluster_map is not None:
            nodes |= {Address.parse(member.address): member.node_id for member in cluster_map.members}
        self._names.keep_only(nodes)
        await self._names.wait_for(nodes, is_command=is_command)
        of_nodes = {ip: f"node {node_id}" for place, node_id in nodes.items() for ip in self._names.addresses(place)}
        return of_nodes | named_in(self._settings)


def named_in(settings: WireguardTable) -> dict[Host, str]:
    """Return the addresses configured in [wireguard], with their owners."""
    named = {settings.address: "all gateways", settings.health_address: "the host in health_address"}
    return {ip_address(address): whose for address, whose in named.items() if address}


def sites_of(addresses: Iterable[str], networks: Iterable[str]) -> Sites:
    """Return the site entries for one client with these addresses and networks."""
    behind = [ip_network(text) for text in networks]
    return {ip_address(text): behind for text in addresses} if behind else {}
