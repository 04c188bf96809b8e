"""What a gateway's machine reaches outside the tunnel, and which clients would cut it off from that."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from raftstore.config import WireguardTable
from raftstore.config.tables import IPV6_MTU_MIN
from raftstore.wireguard.clients.hosts import HostsInUse, Sites
from raftstore.wireguard.clients.routable import why_not_routable
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.routes import KernelRoute, Routes, machine_routes
from raftstore.wireguard.kernel.state import MAIN_TABLE, Address, Network

ROUTERS_MAX = 256  # No client may cover a router. If there are more, those for the largest networks count.
DESTINATIONS_MAX = 16  # If one router has more routes, those for the largest networks count.


@dataclass(frozen=True)
class Topology:
    """A snapshot of the machine's networks and routes, excluding the tunnel's. The default instance is empty."""

    has_ipv6: bool = True  # whether the tunnel can carry it
    lans: Mapping[Network, str] = field(default_factory=dict)  # with their devices
    # From all tables, with the destinations of their routes
    routers: Mapping[Address, list[Network]] = field(default_factory=dict)
    routes: Mapping[int, Routes] = field(default_factory=dict)  # by IP version
    without_neighbours: Collection[tuple[str, int]] = ()  # devices and IP versions

    @classmethod
    def read(cls, tunnel: str) -> Topology:
        """Read it from the kernel. This blocks, and raises CommandError on failure."""
        links = kernel.links()
        device = links.pop(tunnel, None)
        without_neighbours: set[tuple[str, int]] = set()
        for link in links.values():
            is_off = {4: False, 6: kernel.setting(f"ipv6/conf/{link.name}/disable_ipv6") != 0}
            without_neighbours |= {(link.name, v) for v in is_off if is_off[v] or not link.has_arp}
        routes = {version: machine_routes(version, tunnel) for version in kernel.ip_versions()}
        return cls(
            has_ipv6=6 in kernel.ip_versions() and device is not None and device.mtu >= IPV6_MTU_MIN,
            lans={address.network: link.name for link in links.values() for address in link.addresses},
            routers=_routers([route for of_version in routes.values() for route in of_version.outline()]),
            routes=routes,
            without_neighbours=without_neighbours,
        )

    def has_neighbours(self, device: str, version: int) -> bool:
        """Return false for a device without ARP or NDP, such as a PPP link, which sends everything to its far end."""
        return (device, version) not in self.without_neighbours

    def routes_in(self, network: Network) -> Iterator[KernelRoute]:
        """Yield main-table routes inside this network, at least one for each next hop."""
        return (route for route in self._overlapping(network) if kernel.covers(network, route.destination))

    def route_to(self, network: Network) -> KernelRoute | None:
        """Return the main-table route that the kernel prefers among those that cover this whole network."""
        covering = (route for route in self._overlapping(network) if kernel.covers(route.destination, network))
        return min(covering, key=lambda route: (-route.destination.prefixlen, route.metric), default=None)

    def _overlapping(self, network: Network) -> Iterator[KernelRoute]:
        if (routes := self.routes.get(network.version)) is not None:
            found = routes.overlapping([network], of_each_group=DESTINATIONS_MAX)
            yield from (route for route in found if route.table == MAIN_TABLE)


def _routers(routes: list[KernelRoute]) -> dict[Address, list[Network]]:
    found: defaultdict[Address, dict[Network, None]] = defaultdict(dict)
    for route in sorted(routes, key=lambda route: route.destination.prefixlen):
        for router in (ip_address(hop.router) for hop in route.next_hops if hop.router):
            found[router][route.destination] = None
    return {router: list(found[router])[:DESTINATIONS_MAX] for router in list(found)[:ROUTERS_MAX]}


class Surroundings:
    """Checks clients against a machine. `named` are the cluster's own hosts, and `sites` those in the shared table."""

    def __init__(self, settings: WireguardTable, machine: Topology, named: Mapping[Address, str], sites: Sites) -> None:
        self.machine = machine
        self.hosts = HostsInUse(named, machine.routers).owners(sites)  # the owner of each address in use
        self._ranges = [ip_network(text) for text in settings.clients]
        self._virtual_ip = settings.address
        self._by_text = {str(host): whose for host, whose in self.hosts.items()}

    def refusal(self, peer: Peer) -> str | None:
        """Return why this gateway cannot start serving a client, or None."""
        for network in map(ip_network, sorted(peer.networks)):
            if why := self.objection(network):
                return f"the network {network} behind the client {why}; add the client again without it"
        if taken := peer.addresses & self._by_text.keys():
            problem = f"the client's address {min(taken)} belongs to {self._by_text[min(taken)]}"
            return f"{problem}; remove the client, and add it again with a different address"
        return None

    def covers_a_host(self, peer: Peer) -> bool:
        """Return whether a client covers a node or a router. Only this removes a client that is already served."""
        networks = map(ip_network, peer.networks)
        return not peer.addresses.isdisjoint(self._by_text) or any(h in n for n in networks for h in self.hosts)

    def objection(self, network: Network) -> str | None:
        """Return why this network cannot be behind a client of this gateway, or None."""
        return next(self._objections(network), None)

    def _objections(self, network: Network) -> Iterator[str]:
        if problem := why_not_routable(network):
            yield problem
        if network.version == 6 and not self.machine.has_ipv6:
            yield f"needs a kernel with IPv6, and a tunnel with an MTU of at least {IPV6_MTU_MIN}"
        if not self._is_for_clients(network):  # The client ranges are allowed, even though they are part of a LAN.
            lans = self.machine.lans.items()
            yield from (f"overlaps {lan} on {device}" for lan, device in lans if network.overlaps(lan))
        yield from (f"contains {host}, which is {whose}" for host, whose in self.hosts.items() if host in network)
        for route in self.machine.routes_in(network):
            if not self._leads_to_gateways(route):
                yield f"contains {route.destination}, which this machine reaches through {route.next_hops[0].device}"

    def _leads_to_gateways(self, route: KernelRoute) -> bool:
        """Return whether the route is meant for times when another gateway serves the client, as a blackhole is too."""
        return self._is_for_clients(route.destination) or all(
            hop.router is not None and (hop.router == self._virtual_ip or self._is_for_clients(ip_network(hop.router)))
            for hop in route.next_hops
        )

    def _is_for_clients(self, network: Network) -> bool:
        return any(kernel.covers(clients, network) for clients in self._ranges)
