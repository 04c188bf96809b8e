"""Decides where clients may send packets. A client can edit its AllowedIPs, so its file restricts nothing.

The networks are not merged, because the narrower ones tell the operator's own ranges from a metadata service.

The result covers all that any client's file lists. It depends on no client's identity, so a takeover changes nothing.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network

import orjson

from raftstore.config import WireguardTable
from raftstore.wireguard.clients.client_file import dns_servers
from raftstore.wireguard.clients.full_tunnel import with_ipv6
from raftstore.wireguard.kernel.client_setup import Prefixes
from raftstore.wireguard.kernel.state import EVERYWHERE, Network
from raftstore.wireguard.kernel.surroundings import Surroundings


def configured_destinations(settings: WireguardTable) -> frozenset[Network]:
    """Return what cluster.conf allows. Without `networks`, that is everything."""
    networks = with_ipv6(settings.networks) or EVERYWHERE.values()
    in_tunnel = map(ip_network, (*settings.clients, *settings.tunnel_addresses))
    return frozenset((*in_tunnel, *networks, *dns_servers(settings.dns)))


def dns_beyond_networks(settings: WireguardTable) -> list[Network]:
    """Return the DNS servers that clients may reach only because `dns` names them."""
    others = configured_destinations(replace(settings, dns=()))
    return [server for server in dns_servers(settings.dns) if not any(map(server.overlaps, others))]


def allowed_destinations(
    settings: WireguardTable, file_settings: bytes | None, clients: Iterable[Prefixes], surroundings: Surroundings
) -> frozenset[Network]:
    """Return what cluster.conf allows, together with the stored settings for client files, and these clients."""
    return configured_destinations(settings).union(_stored(file_settings), _of_clients(settings, clients, surroundings))


def _stored(file_settings: bytes | None) -> Iterator[Network]:
    """Damaged settings allow nothing. Every command that writes a client's file reports them."""
    with suppress(AttributeError, TypeError, ValueError):
        stored = orjson.loads(file_settings or b"{}")
        yield from with_ipv6(stored.get("networks", ()))
        yield from dns_servers(stored.get("dns", ()))


def _of_clients(settings: WireguardTable, clients: Iterable[Prefixes], surroundings: Surroundings) -> Iterator[Network]:
    """Skip the networks that this gateway rejects, because their packets would reach other hosts than the client's."""
    ranges = [ip_network(text) for text in settings.clients]
    for client in clients:
        yield from (network for network in client.networks if not surroundings.objection(network))
        for address in client.addresses:
            host = address.network_address
            if not any(host in each for each in ranges) and host not in surroundings.hosts:
                yield address
