"""What all clients may reach. The gateways enforce it, and the commands show and export it.

It covers all that any client's file lists. So it is the sum of two lists of networks:

- that of cluster.conf, or the one that `client-settings --network` has put in its place
- that of the stored settings for client files

The replacement has its own entry in the shared table, because the commands of 0.11.0 drop the fields that they do not
know from those settings. A damaged value allows nothing, and a damaged replacement still replaces.
"""

from collections.abc import Mapping
from contextlib import suppress
from ipaddress import ip_network

import orjson

from raftstore.config import WireguardTable
from raftstore.system.ip_stack import Network
from raftstore.wireguard.clients.client_file import dns_servers
from raftstore.wireguard.clients.file_settings import FILE_SETTINGS, NETWORKS
from raftstore.wireguard.clients.full_tunnel import with_ipv6

REACH_KEYS = (NETWORKS, FILE_SETTINGS)  # the entries of the shared table that these functions read

_EVERYTHING = "0.0.0.0/0"
_DAMAGE = (AttributeError, KeyError, TypeError, ValueError)


def enforced_networks(gateways: WireguardTable, entries: Mapping[str, bytes]) -> list[Network]:
    """Return the networks that clients may reach, besides each other and the DNS servers."""
    configured = [] if NETWORKS in entries else with_ipv6(gateways.networks or [_EVERYTHING])
    stored = (network for key in REACH_KEYS for network in _stored_networks(entries, key))
    return list(dict.fromkeys((*configured, *stored)))


def reachable_dns(gateways: WireguardTable, entries: Mapping[str, bytes]) -> list[Network]:
    """Include the servers of cluster.conf, because clients may have got their files before others were stored."""
    servers = list(dns_servers(gateways.dns))
    with suppress(*_DAMAGE):
        servers += dns_servers(orjson.loads(entries[FILE_SETTINGS])["dns"])
    return list(dict.fromkeys(servers))


def common_destinations(gateways: WireguardTable, entries: Mapping[str, bytes]) -> list[Network]:
    """Return all that clients may reach, except the clients and sites outside the clients' ranges."""
    in_tunnel = map(ip_network, (*gateways.clients, *gateways.tunnel_addresses))
    return [*in_tunnel, *enforced_networks(gateways, entries), *reachable_dns(gateways, entries)]


def _stored_networks(entries: Mapping[str, bytes], key: str) -> list[Network]:
    with suppress(*_DAMAGE):
        return with_ipv6(orjson.loads(entries[key])["networks"])
    return []
