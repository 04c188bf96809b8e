"""Writes a client's configuration file, and decides what the client reaches through the tunnel."""

import io
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_network
from itertools import chain
from typing import TYPE_CHECKING

from raftstore.config import WireguardTable
from raftstore.config.addresses import Address
from raftstore.system.programs import CommandError
from raftstore.wireguard.clients.entry import ClientEntry, Host, Network
from raftstore.wireguard.clients.full_tunnel import with_ipv6
from raftstore.wireguard.clients.keys import check_key
from raftstore.wireguard.clients.long_lines import list_lines

if TYPE_CHECKING:
    import segno

KEEPALIVE_S = 25  # Most NATs drop a mapping that is idle for more than 30 seconds.
OWN_KEY_PLACEHOLDER = "YOUR-PRIVATE-KEY"  # in the file of a client that supplies its own private key
QR_CODE_BYTES_MAX = 2_953  # The capacity of a QR code. In a client file, only a longer list is split across lines.


def client_file(
    gateways: WireguardTable,
    entry: ClientEntry,
    all_clients: Iterable[ClientEntry],
    endpoints: Iterable[Host],
    *,
    private_key: str | None,
    preshared_key: str | None,
) -> str:
    """Return the configuration of the client with this entry.

    `gateways` is the result of `for_files`. `all_clients` are the clients in the table, and `endpoints` are the
    addresses of the host that this client dials.
    """
    return configuration(
        private_key,
        entry.addresses,
        server_key=entry.server_key,
        endpoint=gateways.public_endpoint,
        networks=map(str, allowed_ips(gateways, entry, all_clients, endpoints)),
        preshared_key=preshared_key,
        dns=gateways.dns,
        mtu=gateways.mtu,
        listen_port=Address.parse(entry.endpoint).port if entry.endpoint else None,
    )


def allowed_ips(
    gateways: WireguardTable, entry: ClientEntry, all_clients: Iterable[ClientEntry], endpoints: Iterable[Host]
) -> list[Network]:
    """Return the client's AllowedIPs: the destinations that it sends into the tunnel.

    These are the networks in the settings, the networks behind other clients, the gateways' tunnel addresses and the
    DNS servers. Networks behind the client itself are excluded. So are the `endpoints` that it dials, or the tunnel
    would be routed through itself.
    """
    own = [ip_network(text) for text in entry.networks]
    holes = [*own, *map(ip_network, endpoints)]
    named = (*map(ip_network, gateways.clients), *with_ipv6(gateways.networks))
    allowed = dict.fromkeys(part for network in named for part in without(network, holes))

    sites = (ip_network(text) for other in all_clients if other.key != entry.key for text in other.networks)
    servers = (server for server in dns_servers(gateways.dns) if not any(map(server.overlaps, own)))
    for network in chain(sites, map(ip_network, gateways.tunnel_addresses), servers):
        for part in without(network, holes):
            if not any(part.supernet(steps) in allowed for steps in range(part.prefixlen + 1)):
                allowed[part] = None
    return list(allowed)


def dns_servers(dns: Iterable[str]) -> Iterator[Network]:
    """Yield the servers in the setting `dns` that a client reaches through the tunnel."""
    for text in dns:
        with suppress(ValueError):  # It is a search domain.
            if not (server := ip_network(text)).is_loopback:
                yield server


def without(network: Network, holes: Iterable[Network]) -> list[Network]:
    """Return what remains of the network. A larger hole removes nothing, because the longer prefix wins.

    A default route is never split. WireGuard's tools keep their own packets out of the tunnel only for a whole default
    route, and they then give the machine's other routes precedence.
    """
    inner = [hole for hole in holes if hole.overlaps(network) and hole.prefixlen >= network.prefixlen]
    if not inner or network.prefixlen == 0:
        return [network]
    if network in inner:
        return []
    return [part for half in network.subnets() for part in without(half, inner)]


def configuration(
    private_key: str | None,
    addresses: Iterable[str],
    *,
    server_key: str,
    endpoint: str,
    networks: Iterable[str],
    preshared_key: str | None = None,
    dns: Iterable[str] = (),
    mtu: int | None = None,
    listen_port: int | None = None,
) -> str:
    """Return a client configuration for `wg-quick` and the WireGuard apps.

    Without `private_key`, the file contains a placeholder that the user replaces with their own key.

    `server_key` is the gateways' public key, `endpoint` is their shared "host:port", and `networks` is what the client
    reaches through them. A client that the gateways dial needs a `listen_port`.
    """
    interface = {
        "PrivateKey": OWN_KEY_PLACEHOLDER if private_key is None else check_key(private_key),
        "Address": list(addresses),
        "ListenPort": listen_port,
        "DNS": list(dns),
        "MTU": mtu,
    }
    peer = {
        "PublicKey": check_key(server_key),
        "PresharedKey": preshared_key,
        "Endpoint": endpoint,
        "AllowedIPs": list(networks),
        "PersistentKeepalive": KEEPALIVE_S,
    }
    return f"[Interface]\n{_lines(interface)}\n[Peer]\n{_lines(peer)}"


def _lines(section: Mapping[str, object]) -> str:
    return "".join(f"{line}\n" for key, value in section.items() if value for line in _setting(key, value))


def _setting(key: str, value: object) -> Iterable[str]:
    """Return the lines for one setting. Only a very long list repeats its key.

    `wg-quick` and the WireGuard apps merge repeated lines. But they take up space in a QR code, and an importer that
    reads each key only once would lose networks.
    """
    if not isinstance(value, list):
        return [f"{key} = {value}"]
    line = f"{key} = {', '.join(value)}"
    return [line] if len(line) <= QR_CODE_BYTES_MAX else list_lines(f"{key} = ", value)


def qr_code(text: str) -> str:
    """Render the text as a QR code for the terminal. Raises CommandError if it is too long."""
    drawn = io.StringIO()
    _encoded(text).terminal(drawn, compact=True)
    return drawn.getvalue()


def qr_modules(text: str) -> list[list[int]]:
    """Return the rows of the same QR code, with 1 for dark, and with its quiet zone."""
    return [list(row) for row in _encoded(text).matrix_iter()]


def _encoded(text: str) -> segno.QRCode:
    """Encode the text for the WireGuard mobile apps."""
    import segno  # The import is slow, and rarely needed.

    try:
        return segno.make(text, error="l", micro=False)
    except segno.DataOverflowError:
        raise CommandError("the configuration is too large for a QR code") from None
