"""Prevents address conflicts between clients and nodes or routers, whichever is added last.

Only a gateway knows its routers, and a host name may resolve differently there, so the gateways check each client
again.
"""

from collections import defaultdict
from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_address, ip_network
from itertools import chain

from raftstore.client import Client
from raftstore.config import Address, WireguardTable
from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.views import answers
from raftstore.members import ClusterMap
from raftstore.status import Status
from raftstore.system.shell import shell_command
from raftstore.wireguard.clients.entry import CLIENTS, Host, Network, printable
from raftstore.wireguard.clients.hosts import HostsInUse, NamedHosts
from raftstore.wireguard.kernel.client_setup import prefixes_of
from raftstore.wireguard.resolver import addresses_of


async def statuses_in_reach(cluster: Cluster) -> dict[str, Status]:
    """Return the status of each node that answers."""
    with suppress(RaftstoreError):  # This machine may have no certificate for the other nodes.
        return answers(await cluster.at(None).ask_all())
    return {}


async def hosts_in_use(
    cluster: Cluster, gateways: WireguardTable, cluster_map: ClusterMap | None, statuses: Mapping[str, Status]
) -> HostsInUse:
    """Return the nodes' addresses as this machine resolves them, and the routers reported in these statuses."""
    routers: defaultdict[Host, list[Network]] = defaultdict(list)
    for status in statuses.values():
        for router, destinations in status.get("routers", {}).items():
            routers[ip_address(router)] += map(ip_network, destinations)
    return HostsInUse(await NamedHosts(gateways).find(cluster.config, cluster_map, is_command=True), dict(routers))


async def check_no_client_covers(cluster: Cluster, client: Client, node_id: str, peer: Address) -> None:
    """Raise RefusedError if the gateways would send the packets for a node at this address to a client.

    A disabled client is checked when it is enabled.
    """
    if cluster.config.wireguard is None:
        return
    entries = (await client.read_table()).entries
    covered = {
        network: place.removeprefix(CLIENTS)
        for place, value in entries.items()
        if place.startswith(CLIENTS)
        for network in chain(*prefixes_of(value))
    }
    for host in await addresses_of(peer) if covered else ():
        for network, name in covered.items():
            if host in network:
                name = printable(name)
                raise RefusedError(
                    f"{node_id} cannot have the address {host}, because {network} belongs to the client {name}. "
                    f"Choose another address, or run `{shell_command('raftstore wireguard remove', name)}` first."
                )
