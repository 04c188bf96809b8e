"""Checks that the clients' ranges are free. cluster.conf alone does not show that for host names and routers."""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from raftstore.config import ClusterConfig, WireguardTable
from raftstore.doctor.host_names import ResolvedNames
from raftstore.doctor.report import Check, Verdict
from raftstore.wireguard.kernel.client_networks import why_not_routable
from raftstore.wireguard.kernel.surroundings import Topology

NAME = "routes"


def check_ranges_are_free(config: ClusterConfig, settings: WireguardTable, names: ResolvedNames) -> Iterator[Check]:
    """Report each node and each default router of this machine that is in a range. All other addresses are served.

    The next hop of a route to a smaller network may be a client with that network behind it, which only the cluster
    knows.
    """
    in_use = {
        router: f"this machine's router for {destinations[0]}"
        for router, destinations in Topology.read(settings.device).routers.items()
        if why_not_routable(destinations[0])
    }
    for node in config.nodes:
        in_use |= {ip_address(place[0].partition("%")[0]): f"node {node.id}" for _, place in names.resolved(node.peer)}
    remedy = "Gateways refuse a client with that address. Set wireguard.clients to an unused range."
    clashes = [
        Check(NAME, Verdict.WARNING, f"the range {clients} contains {host}, which is the address of {whose}", remedy)
        for clients in map(ip_network, settings.clients)
        for host, whose in in_use.items()
        if host in clients
    ]
    yield from clashes or [Check(NAME, Verdict.OK, "no node and no default router is in the clients' ranges")]
