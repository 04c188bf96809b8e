"""Decides where clients may send packets. A client can edit its AllowedIPs, so its file restricts nothing.

The networks are not merged, because the narrower ones tell the operator's own ranges from a metadata service.

The result covers all that any client's file lists. It depends on no client's identity, so a takeover changes nothing.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from ipaddress import ip_network

from raftstore.config import WireguardTable
from raftstore.wireguard.clients.client_file import dns_servers
from raftstore.wireguard.clients.reach import common_destinations
from raftstore.wireguard.kernel.client_setup import Prefixes
from raftstore.wireguard.kernel.state import Network
from raftstore.wireguard.kernel.surroundings import Surroundings


def configured_destinations(settings: WireguardTable) -> frozenset[Network]:
    """Return what cluster.conf allows. Without `networks`, that is everything."""
    return frozenset(common_destinations(settings, {}))


def dns_beyond_networks(settings: WireguardTable) -> list[Network]:
    """Return the DNS servers that clients may reach only because `dns` names them."""
    others = configured_destinations(replace(settings, dns=()))
    return [server for server in dns_servers(settings.dns) if not any(map(server.overlaps, others))]


def allowed_destinations(
    settings: WireguardTable, stored: Mapping[str, bytes], clients: Iterable[Prefixes], surroundings: Surroundings
) -> frozenset[Network]:
    """Return what cluster.conf and these entries of the shared table allow, together with these clients."""
    return frozenset((*common_destinations(settings, stored), *_of_clients(settings, clients, surroundings)))


def _of_clients(settings: WireguardTable, clients: Iterable[Prefixes], surroundings: Surroundings) -> Iterator[Network]:
    """Skip the networks that this gateway rejects, because their packets would reach other hosts than the client's."""
    ranges = [ip_network(text) for text in settings.clients]
    for client in clients:
        yield from (network for network in client.networks if not surroundings.objection(network))
        for address in client.addresses:
            host = address.network_address
            if not any(host in each for each in ranges) and host not in surroundings.hosts:
                yield address
