"""Checks that the clients' ranges and the tunnel addresses are unused, which cluster.conf alone does not show."""

from collections.abc import Iterator
from ipaddress import IPv4Address, IPv4Network, ip_address, ip_network
from itertools import chain, islice

from raftstore.config import ClusterConfig, NodeConfig, WireguardTable
from raftstore.doctor.host_names import ResolvedNames
from raftstore.doctor.report import Check, Verdict
from raftstore.members import WITNESS
from raftstore.wireguard.clients.routable import why_not_routable
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.address_conflicts import addresses_in_use
from raftstore.wireguard.kernel.surroundings import Topology

NAME = "routes"
PROBED_MAX = 256  # Only this many client addresses are probed on the LAN. Clients get the lowest ones first.
NAMED_MAX = 8  # how many of those in use a warning lists


def check_ranges_are_free(config: ClusterConfig, settings: WireguardTable, names: ResolvedNames) -> Iterator[Check]:
    """Report each node and each default router of this machine that is in a range or has a tunnel address.

    In a range that is only a warning, because all other addresses are served. The next hop of a route to a smaller
    network may be a client with that network behind it, which only the cluster knows.
    """
    routers = {
        router: f"this machine's router for {destinations[0]}"
        for router, destinations in Topology.read(settings.device).routers.items()
        if why_not_routable(destinations[0])
    }
    nodes = {host: f"node {node.id}" for node in config.nodes for host in _addresses_of(node, names)}
    gateways = [_addresses_of(node, names) for node in config.nodes if node.role != WITNESS]

    cut_off = {}  # Every gateway treats a tunnel address as its own, so its packets never reach the real owner.
    for host in map(ip_address, settings.tunnel_addresses):
        if host in routers:
            cut_off[host] = f"{routers[host]}, so this gateway cannot reach that router"
        elif host in nodes and not all(host in own for own in gateways):
            cut_off[host] = f"{nodes[host]}, so the other gateways cannot reach that node"
    remedy = "Set wireguard.tunnel_addresses to an unused address, and keep wireguard.clients clear of this one."
    clashes = [
        Check(NAME, Verdict.PROBLEM, f"the tunnel address {host} is also the address of {whose}", remedy)
        for host, whose in cut_off.items()
    ]
    remedy = "Gateways refuse a client with that address. Set wireguard.clients to an unused range."
    clashes += [
        Check(NAME, Verdict.WARNING, f"the range {clients} contains {host}, which is the address of {whose}", remedy)
        for clients in map(ip_network, settings.clients)
        for host, whose in (routers | nodes).items()
        if host in clients and host not in cut_off
    ]
    yield from clashes or [Check(NAME, Verdict.OK, "no node and no default router is in the clients' ranges")]


def _addresses_of(node: NodeConfig, names: ResolvedNames) -> list[kernel.Address]:
    return [ip_address(place[0].partition("%")[0]) for _, place in names.resolved(node.peer)]


def check_lan_hosts(settings: WireguardTable) -> Iterator[Check]:
    """Probe the IPv4 ranges that are part of the subnet on `inner`, and warn about the addresses that answer."""
    link = kernel.links().get(settings.inner)
    if link is None or not link.has_arp or not kernel.has_link(link.name):
        return
    ranges = [
        clients
        for clients in map(ip_network, settings.clients)
        if isinstance(clients, IPv4Network) and any(kernel.covers(own.network, clients) for own in link.addresses)
    ]
    probed: list[IPv4Address] = list(islice(chain.from_iterable(ranges), PROBED_MAX))
    if not probed:
        return
    if used := addresses_in_use(link.name, probed):
        listed = ", ".join(map(str, used[:NAMED_MAX]))
        more = f" and {len(used) - NAMED_MAX} more" if len(used) > NAMED_MAX else ""
        remedy = (
            "A client that gets such an address takes over that machine's traffic. Give those machines other "
            "addresses, or set wireguard.clients to an unused range."
        )
        detail = f"other machines on {link.name} use {listed}{more} in the clients' range"
        yield Check("address", Verdict.WARNING, detail, remedy)
    else:
        is_complete = len(probed) == sum(clients.num_addresses for clients in ranges)
        what = "an address" if is_complete else f"one of the first {PROBED_MAX} addresses"
        yield Check("address", Verdict.OK, f"no other machine on {link.name} answers for {what} in the clients' range")
