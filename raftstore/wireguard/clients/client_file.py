"""Decides what stands in the configuration of a client, above all what it reaches through the tunnel."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import ip_network
from itertools import chain

from raftstore.config import WireguardTable
from raftstore.config.addresses import Address
from raftstore.wireguard.clients.entry import ClientEntry, Network, configuration


def client_file(
    gateways: WireguardTable,
    entry: ClientEntry,
    everybody: Iterable[ClientEntry],
    *,
    private_key: str | None,
    preshared_key: str | None,
) -> str:
    """Return the configuration of the client with this entry. `everybody` are the clients of the table."""
    return configuration(
        private_key,
        entry.addresses,
        server_key=entry.server_key,
        endpoint=gateways.public_endpoint,
        networks=map(str, allowed_ips(gateways, entry, everybody)),
        preshared_key=preshared_key,
        dns=gateways.dns,
        mtu=gateways.mtu,
        listen_port=Address.parse(entry.endpoint).port if entry.endpoint else None,
    )


def allowed_ips(gateways: WireguardTable, entry: ClientEntry, everybody: Iterable[ClientEntry]) -> list[Network]:
    """Return what the client sends into the tunnel.

    That is what cluster.conf names, the networks behind other clients, the gateways' addresses in the tunnel and the
    DNS servers. What lies behind the client itself is left out, and so is a further route to the gateways' endpoint,
    which would lead the tunnel through itself.
    """
    own = [ip_network(text) for text in entry.networks]
    endpoint = Address.parse(gateways.public_endpoint).ip
    not_further = own if endpoint is None else [*own, ip_network(endpoint)]
    named = (ip_network(text) for text in (*gateways.clients, *gateways.networks))
    allowed = dict.fromkeys(part for network in named for part in _without(network, own))

    sites = (ip_network(text) for other in everybody if other.key != entry.key for text in other.networks)
    servers = (server for server in _dns_servers(gateways) if not any(map(server.overlaps, own)))
    for network in chain(sites, map(ip_network, gateways.tunnel_addresses), servers):
        for part in _without(network, not_further):
            if not any(part.supernet(steps) in allowed for steps in range(part.prefixlen + 1)):
                allowed[part] = None
    return list(allowed)


def _dns_servers(gateways: WireguardTable) -> Iterator[Network]:
    for text in gateways.dns:
        with suppress(ValueError):  # It is a search domain.
            if not (server := ip_network(text)).is_loopback:
                yield server


def _without(network: Network, holes: Iterable[Network]) -> list[Network]:
    """Return the parts of the network that remain. A larger hole takes nothing, because the longer prefix wins.

    A default route stays whole. Only then do the WireGuard programs keep their own packets out of the tunnel, and they
    let the machine's other routes go first.
    """
    inner = [hole for hole in holes if hole.overlaps(network) and hole.prefixlen >= network.prefixlen]
    if not inner or network.prefixlen == 0:
        return [network]
    if network in inner:
        return []
    return [part for half in network.subnets() for part in _without(half, inner)]
