"""Derives the [wireguard] table for gateways that replace a plain WireGuard server."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import Any

from raftstore.config import WireguardTable
from raftstore.config.tables import BALANCED, FLOATING
from raftstore.errors import ConfigError
from raftstore.manage.progress import Progress
from raftstore.wireguard.server_files.model import Network, Server
from raftstore.wireguard.server_files.rules import changes_for_packets, newly_translated_interfaces

Host = IPv4Address | IPv6Address

GROUP_HOST_BITS = {4: 8, 6: 16}  # Clients whose addresses differ only in this many low bits share a range.

_DEFAULTS = WireguardTable()


def check_is_enough(server: Server, given: Mapping[str, Any], *, has_key: bool) -> None:
    """Raise one ConfigError that lists every required setting missing from both the file and `given`."""
    missing = []
    is_behind_balancer = given.get("mode") == BALANCED and (given.get("endpoint") or server.endpoint)
    if "address" not in given and not is_behind_balancer:
        known = f" The file says that they connect to {server.endpoint}." if server.endpoint else ""
        missing.append(
            "Give --address IP, the address at which clients reach the old server. The gateways take it over. Behind "
            f"a router with NAT, it is the one to which the router forwards the port.{known}"
        )
    if not has_key:
        where = (
            f"The server loads it from {server.key_file}" if server.key_file else "`wg show wg0 private-key` prints it"
        )
        missing.append(f"Give --key FILE, a file with the server's private key. {where}.")
    if "clients" not in given and not _client_ranges(server, ()):
        missing.append("Give --clients RANGE, from which clients get their addresses.")
    if "networks" not in given:
        known = f" The file limits them to {','.join(map(str, server.networks))}." if server.networks else ""
        missing.append(
            f"Give --network RANGE for each network that clients reach, or --network 0.0.0.0/0 for all.{known}"
        )
    if missing:
        raise ConfigError(f"{server.source} lacks settings that the gateways need. {' '.join(missing)}")


def table_for(server: Server, given: Mapping[str, Any], used: Collection[Host], progress: Progress) -> dict[str, Any]:
    """Return the keys of [wireguard]. `given` overrides the file. `used` are the cluster's own addresses."""
    outer = given.get("outer", server.nat_device or _DEFAULTS.outer)
    table: dict[str, Any] = {
        "mode": FLOATING,
        "port": server.port or _DEFAULTS.port,
        "mtu": server.mtu or 0,
        "endpoint": server.endpoint or "",
        "outer": outer,
        "inner": outer,
        "masquerade": server.has_nat,
        "clients": [str(network) for network in _client_ranges(server, used)],
        "tunnel_addresses": [str(address) for address in _own_addresses(server) if address not in used],
    }
    for key, remark in _remarks(server, table, used):
        if key not in given:
            progress(f"{server.source}: {remark}")
    table |= given
    for remark in _lost_prefixes(server, table):
        progress(f"{server.source}: {remark}")
    interfaces = (table["outer"], table["inner"]) if table["masquerade"] else ()
    for note in (*changes_for_packets(server), *newly_translated_interfaces(server, interfaces)):
        progress(f"{server.source}: {note}")
    for peer in server.peers:
        for note in peer.lost_parts:
            progress(f"{server.source}: a part of {peer.name} will be left out: {note}")
    return table


def _remarks(server: Server, table: Mapping[str, Any], used: Collection[Host]) -> Iterator[tuple[str, str]]:
    """Yield a note for each value that had to be guessed, with its key."""
    yield from server.guesses.items()
    if server.port is None:
        yield "port", f"the file names no port, so it is {table['port']}. If clients use another one, give --port."
    if server.nat_device:
        advice = "If clients arrive on another interface, give that as --outer, and the inside one as --inner."
        yield "outer", f"its NAT rule names {server.nat_device}, so that is used as the outer interface. {advice}"
    else:
        yield "outer", f"the file names no interface, so it is {table['outer']}. If that is wrong, give --outer."
    yield "inner", f"{table['inner']} is used as the inner interface. If that is wrong, give --inner."
    if not server.endpoint:
        advice = "If they reach it through a router with NAT, or by a name, give --endpoint."
        yield "endpoint", f"the file has no endpoint, so new clients connect to the virtual IP. {advice}"
    if not server.addresses:
        advice = "If clients use it, as for DNS, give --tunnel-address."
        yield "tunnel_addresses", f"the file does not name the server's address in the tunnel. {advice}"
    for address in _own_addresses(server):
        if address in used:
            yield "tunnel_addresses", f"{address} is in use by the cluster, so it is not used as a tunnel address."
    named = {str(address.network) for address in server.addresses}
    if guessed := " and ".join(text for text in table["clients"] if text not in named):
        advice = "New clients get its other addresses. If those are in use or too few, give --clients."
        yield (
            "clients",
            f"the file names no free range, so it is guessed from the clients' addresses: {guessed}. {advice}",
        )
    if not server.has_nat:
        advice = "If the server's firewall has such a rule, give --masquerade."
        yield "masquerade", f"the file shows no NAT, so the inner network needs a return path to the clients. {advice}"


def _lost_prefixes(server: Server, table: Mapping[str, Any]) -> Iterator[str]:
    """Yield a note for each tunnel address that had a prefix length, and has no range to take one from."""
    ranges = [ip_network(text) for text in table["clients"]]
    for address in server.addresses:
        is_kept = str(address.ip) in table["tunnel_addresses"]
        if is_kept and address.network.num_addresses > 1 and not any(address.ip in each for each in ranges):
            yield (
                f"{address.ip} is in no range of the clients, so it loses its prefix length. A DNS server there that "
                "answers only local subnets may ignore the clients."
            )


def _own_addresses(server: Server) -> list[Host]:
    return [address.ip for address in server.addresses if not address.is_link_local]


def _client_ranges(server: Server, used: Collection[Host]) -> list[Network]:
    """Return the networks of the server's addresses, and for an IP version without one, ranges around the clients.

    A network that contains a machine of the cluster is a LAN. Its other addresses are not ours to give away. An IP
    version that the server does not use gets no range, so such addresses count as networks behind their clients.
    """
    networks = dict.fromkeys(address.network for address in server.addresses if not address.is_link_local)
    ranges = [each for each in networks if each.num_addresses > 1 and not any(host in each for host in used)]
    versions = {network.version for network in networks} or {4, 6}
    for version in sorted(versions - {network.version for network in ranges}):
        groups: defaultdict[int, list[Host]] = defaultdict(list)
        for address in _first_addresses(server, version):
            if address not in used:
                groups[int(address) >> GROUP_HOST_BITS[version]].append(address)
        for _, group in sorted(groups.items()):
            ranges += _with_room(server, group[0], used) or _around(group, used)
    return sorted(ranges, key=lambda network: network.version)


def _with_room(server: Server, client: Host, used: Collection[Host]) -> list[Network]:
    """Return the client's whole group, if it contains the server's address without a prefix length, and no machine."""
    group = ip_network((client, client.max_prefixlen - GROUP_HOST_BITS[client.version]), strict=False)
    has_server = any(each.network.num_addresses == 1 and each.ip in group for each in server.addresses)
    return [group] if has_server and not any(host in group for host in used) else []


def _first_addresses(server: Server, version: int) -> Iterator[Host]:
    """Yield one address of each peer. Any others more likely belong to hosts behind it."""
    for peer in server.peers:
        singles = (each for each in peer.allowed_ips if each.version == version and each.num_addresses == 1)
        if first := next((each for each in singles if not each.is_link_local), None):
            yield first.network_address


def _around(addresses: list[Host], used: Iterable[Host]) -> list[Network]:
    """Return the smallest network that contains the addresses, or several if that would contain one of `used`."""
    network = ip_network(addresses[0])
    while not all(address in network for address in addresses):
        network = network.supernet()
    if not any(host in network for host in used):
        return [network]
    halves = ([address for address in addresses if address in half] for half in network.subnets())
    return [part for half in halves for part in _around(half, used)]
