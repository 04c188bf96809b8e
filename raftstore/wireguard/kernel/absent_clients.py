"""Decides what a gateway does with packets for clients that it does not serve, and keeps the kernel in sync.

The packets either reach the client's gateway through `inner` or are dropped. They never take the default route
(`fallback_routes.py`), and they are never sent to or accepted from a different client (`placeholder.py`).

There is one exception. Without NAT, the inner network has a return path to the clients, possibly through its router. A
gateway that serves no clients is an inside host like any other, and replies to clients over that path.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Set
from dataclasses import dataclass
from ipaddress import ip_network

from raftstore.config import WireguardTable
from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.client_file import without
from raftstore.wireguard.clients.routable import why_not_routable
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.client_setup import Prefixes
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.fallback_routes import Ways, set_fallback_routes
from raftstore.wireguard.kernel.placeholder import hold_places
from raftstore.wireguard.kernel.routes import KernelRoute, NextHop
from raftstore.wireguard.kernel.state import Network
from raftstore.wireguard.kernel.surroundings import Surroundings


@dataclass(frozen=True)
class AbsencePlan:
    """What the kernel needs for the clients of a table, whichever of them this gateway serves."""

    ways: Ways
    ways_when_idle: Ways
    nested: frozenset[str]  # the prefixes nested inside another client's network
    unreachable: Mapping[Network, str]  # networks that no other gateway can route to, with their clients' names
    without_lan: Set[int]  # the IP versions for which `inner` has no ARP or NDP to find another gateway


def plan_absences(settings: WireguardTable, clients: Mapping[str, Prefixes], surroundings: Surroundings) -> AbsencePlan:
    """Return the plan. It omits what the gateway would reject, so that no route covers a node or a router."""
    on_link = NextHop(settings.inner, None)
    machine = surroundings.machine
    hosts = [ip_network(host) for host in surroundings.hosts]
    ranges = [ip_network(text) for text in settings.clients]
    nested = _nested(clients)
    ways: dict[Network, NextHop | None] = {}
    unreachable = {}
    for name, client in clients.items():
        for network in (network for network in client.networks if not surroundings.objection(network)):
            router = next((each for each in client.addresses if each.version == network.version), None)
            if router is None:
                unreachable[network] = name
            if network not in ranges:
                ways[network] = None if router is None else NextHop(settings.inner, str(router.network_address))

    addresses = (address for client in clients.values() for address in client.addresses)
    strays = [a for a in addresses if a in nested or not any(a.network_address in clients for clients in ranges)]
    for network in (*ranges, *strays):
        if not why_not_routable(network) and (network in nested or not _is_on_link(machine.route_to(network))):
            ways |= dict.fromkeys(without(network, hosts), on_link)

    without_lan = {to.version for to in ways if not machine.has_neighbours(settings.inner, to.version)}
    versions = kernel.ip_versions()
    ways = {to: None if to.version in without_lan else hop for to, hop in ways.items() if to.version in versions}
    when_idle = {to: hop for to, hop in ways.items() if not _is_return_path(settings, machine.route_to(to))}
    return AbsencePlan(ways, when_idle, frozenset(map(str, nested)), unreachable, without_lan)


def _is_on_link(route: KernelRoute | None) -> bool:
    """Return whether a route leads directly to a LAN.

    A default route without a next hop, as with PPP, does not lead to a LAN.
    """
    return route is not None and route.destination.prefixlen > 1 and all(not hop.router for hop in route.next_hops)


def _is_return_path(settings: WireguardTable, route: KernelRoute | None) -> bool:
    if settings.masquerade or route is None:
        return False
    return route.destination.prefixlen > 1 or all(hop.device == settings.inner for hop in route.next_hops)


def _nested(clients: Mapping[str, Prefixes]) -> set[Network]:
    """Return the networks that are nested with those of another client.

    The cost grows with the number of distinct prefix lengths, not with the number of networks.
    """
    owners: defaultdict[tuple[int, int], dict[int, str]] = defaultdict(dict)  # by IP version and mask
    for name, client in clients.items():
        for network in client.networks:
            owners[network.version, int(network.netmask)][int(network.network_address)] = name
    return {
        prefix
        for (version, mask), networks in owners.items()
        for name, client in clients.items()
        for prefix in (*client.addresses, *client.networks)
        if prefix.version == version
        and int(prefix.netmask) > mask
        and networks.get(int(prefix.network_address) & mask, name) != name
    }


class AbsentClients:
    """Applies a plan. All methods block, and must run in the data path thread.

    An error here never fails a client. `has_failed` requests a `restore`, which raises the error if it persists.
    """

    def __init__(self, settings: WireguardTable, restore_masquerade: Callable[[], object]) -> None:
        self._restore_masquerade = restore_masquerade
        self._settings = settings
        self._tunnel = settings.device
        self._plan: AbsencePlan | None = None
        self.has_failed = False  # Any thread may read this.
        self._has_idle_ways = False
        self._may_have_placeholder = True  # A previous process may have left one.

    def restore(self, plan: AbsencePlan, *, is_idle: Callable[[], bool]) -> None:
        """Apply this plan to the kernel. `is_idle` returns whether the gateway serves no clients.

        The device is queried only when it matters, because that is slow with thousands of peers.
        """
        self._plan = plan
        self.has_failed = False
        try:
            if plan.nested or self._may_have_placeholder:
                self._may_have_placeholder = True
                hold_places(self._tunnel, plan.nested)
                self._may_have_placeholder = bool(plan.nested)
        finally:
            self._has_idle_ways = plan.ways != plan.ways_when_idle and is_idle()
            self._set_routes(plan.ways_when_idle if self._has_idle_ways else plan.ways)

    def _set_routes(self, ways: Ways) -> None:
        if set_fallback_routes(self._tunnel, ways) and self._settings.masquerade:
            self._restore_masquerade()  # NAT exempts packets for sites.

    def before_arrival(self) -> None:
        """Prepare for clients that will be served from now on."""
        if self._has_idle_ways and self._plan is not None:
            self._has_idle_ways = False
            try:
                self._set_routes(self._plan.ways)
            except CommandError:
                self.has_failed = True

    def before_departure(self, peers: Collection[Peer]) -> None:
        """Let the placeholder take over from these peers, which are about to be removed."""
        nested = frozenset() if self._plan is None else self._plan.nested
        if nested and any(not nested.isdisjoint(peer.allowed_ips) for peer in peers):
            try:
                hold_places(self._tunnel, nested, {peer.key for peer in peers})
            except CommandError:
                self.has_failed = True
