"""Writes the nftables rules with which a plain server limits its clients as the gateways do.

They are loaded before the device comes up, so no packet precedes them, and the server does not start without them.

An operator may save them with the whole ruleset, which then comes back at each boot. So once the device is up, it joins
a device group, and the rules ignore every other device of that name, such as a gateway's. A failed start leaves
them behind before that step, so they always ignore the group of a gateway's device. Sets are declared with `typeof`,
because nftables 1.0 crashes on those that later releases declare with `type`.

The rules are terse, because wg-quick is slow to read them. A file or comments would load faster, but an export is one
file, and `wg-quick save` drops its comments.
"""

import socket
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import collapse_addresses, ip_network
from typing import Any

from raftstore.config import WireguardTable
from raftstore.system.ip_stack import Network, covers
from raftstore.wireguard.clients.access import ICMP, PORT_PROTOCOLS, AccessRule, read_rule
from raftstore.wireguard.clients.long_lines import list_lines
from raftstore.wireguard.clients.metadata import DNS_AND_NTP, blocked_services
from raftstore.wireguard.clients.reach import common_destinations, reachable_dns
from raftstore.wireguard.kernel.state import MARK
from raftstore.wireguard.server_files.model import ServerPeer

LIMITS_TABLE = "inet limits-%i"  # wg-quick replaces %i with the device name.

_GROUP = 51_820  # any number that no other device has as its group
_FAMILIES = {4: "ip", 6: "ip6"}
_ICMP = {4: socket.IPPROTO_ICMP, 6: socket.IPPROTO_ICMPV6}  # A minimal system has no /etc/protocols for the names.
_DNS_PORTS = range(53, 54)
_ERRORS_AND_FRAGMENTS = (
    "icmp type { destination-unreachable, time-exceeded, parameter-problem } accept",
    "icmpv6 type { destination-unreachable, packet-too-big, time-exceeded, parameter-problem } accept",
    "ip frag-off & 0x1fff != 0 accept",
    "frag frag-off != 0 accept",
)


def limit_hooks(gateways: WireguardTable, entries: Mapping[str, bytes], peers: Sequence[ServerPeer]) -> Iterator[str]:
    """Yield the lines for [Interface], each of which names `LIMITS_TABLE`. `entries` is the shared table."""
    reach = common_destinations(gateways, entries)
    reach += (network for peer in peers if not peer.is_disabled for network in peer.allowed_ips)
    removal = f"add table {LIMITS_TABLE}; delete table {LIMITS_TABLE}"
    yield f"PreUp = nft '{removal}; add table {LIMITS_TABLE}'"
    yield _add("chain", "tunnel")
    yield from _metadata_block(reach)
    yield from _destinations(reach)
    if restricted := [peer for peer in peers if peer.allow]:
        yield from _access_lists(restricted, list(map(ip_network, gateways.clients)), reachable_dns(gateways, entries))
    yield _add("chain", "prerouting { type filter hook prerouting priority raw; }")
    yield _add("rule", f'prerouting iifname "%i" iifgroup != {MARK} jump tunnel')
    others = f"insert rule {LIMITS_TABLE} prerouting iifgroup != {_GROUP} accept"
    yield f"PostUp = ip link set dev %i group {_GROUP} && nft '{others}'"
    yield f"PostDown = nft '{removal}'"


def _metadata_block(reach: Iterable[Network]) -> Iterator[str]:
    passing = (f"meta l4proto {protocol} th dport {port} return" for protocol, port in DNS_AND_NTP)
    yield from _chain("metadata", (*passing, "drop"))
    services = blocked_services(reach)
    for version, family in _FAMILIES.items():
        addresses = ", ".join(str(each.network_address) for each in services if each.version == version)
        yield _add("rule", f"tunnel {family} daddr {{ {addresses} }} jump metadata")


def _destinations(reach: Collection[Network]) -> Iterator[str]:
    for version, family in _FAMILIES.items():
        networks = _merged(reach, version)
        if all(network.prefixlen for network in networks):
            name = f"destinations_{version}"
            yield _add("set", f"{name} {{ typeof {family} daddr; flags interval; }}")
            yield from _elements(name, networks)
            yield _add("rule", f"tunnel {family} daddr != @{name} drop")


def _access_lists(peers: Sequence[ServerPeer], ranges: Sequence[Network], dns: Iterable[Network]) -> Iterator[str]:
    yield _add("set", "port_protocols { typeof meta l4proto; elements = { 6, 17 }; }")
    yield from _chain("related", _ERRORS_AND_FRAGMENTS)
    yield from (_add("rule", f"tunnel {_match(AccessRule(server, _DNS_PORTS))} accept") for server in dns)
    chains = {allow: f"list_{number}" for number, allow in enumerate(dict.fromkeys(peer.allow for peer in peers))}
    for allow, chain in chains.items():
        yield from _chain(chain, _list_rules([read_rule(text) for text in allow], ranges))
    for version in _FAMILIES:
        sources = {each: chains[peer.allow] for peer in peers for each in _merged(peer.allowed_ips, version)}
        yield from _jumps(version, sources)


def _jumps(version: int, chains: Mapping[Network, str]) -> Iterator[str]:
    """Keep single addresses apart, because `nft` reads a whole map of intervals each time that it adds to one."""
    family = _FAMILIES[version]
    hosts = [source for source in chains if source.num_addresses == 1]
    sites = [source for source in chains if source.num_addresses > 1]
    for name, flags, sources in ((f"hosts_{version}", "", hosts), (f"sites_{version}", " flags interval;", sites)):
        if sources:
            yield _add("map", f"{name} {{ typeof {family} saddr : verdict;{flags} }}")
            yield from _elements(name, (f"{AccessRule(source)} : jump {chains[source]}" for source in sources))
            yield _add("rule", f"tunnel {family} saddr vmap @{name}")


def _list_rules(rules: Collection[AccessRule], ranges: Iterable[Network]) -> Iterator[str]:
    """Go from the smallest excluded network to the largest, because only a destination within one opens any of it."""
    excluded = [*ranges, *(rule.network for rule in rules if rule.is_excluded)]
    left = [rule for rule in rules if not rule.is_excluded]
    for network in sorted(excluded, key=lambda each: -each.prefixlen):
        yield from _passing([rule for rule in left if covers(network, rule.network)])
        yield f"{_match(AccessRule(network))} drop"
        left = [rule for rule in left if not covers(network, rule.network)]
    yield from _passing(left)
    yield "drop"


def _passing(rules: Collection[AccessRule]) -> Iterator[str]:
    yield from (f"{_match(rule)} accept" for rule in rules)
    for network in dict.fromkeys(rule.network for rule in rules if rule.ports or rule.protocol):
        yield f"{_match(AccessRule(network))} jump related"


def _match(rule: AccessRule) -> str:
    version = rule.network.version
    place = f"{_FAMILIES[version]} daddr {AccessRule(rule.network)}"
    if rule.ports:
        return f"{place} {rule.protocol or 'meta l4proto @port_protocols th'} dport {rule.port_text}"
    if rule.protocol:
        return f"{place} meta l4proto {_ICMP[version] if rule.protocol == ICMP else PORT_PROTOCOLS[rule.protocol]}"
    return place


def _merged(networks: Iterable[Network], version: int) -> list[Network]:
    """The intervals of a set must not overlap."""
    of_version: list[Any] = [network for network in networks if network.version == version]
    return list(collapse_addresses(of_version))


def _chain(name: str, rules: Iterable[str]) -> Iterator[str]:
    """Put several rules on a line, because each line starts a process. Each line appends to the chain."""
    return list_lines(f"PreUp = nft 'add table {LIMITS_TABLE} {{ chain {name} {{ ", rules, "; ", "; }; }'")


def _elements(name: str, elements: Iterable[object]) -> Iterator[str]:
    return list_lines(f"PreUp = nft 'add element {LIMITS_TABLE} {name} {{ ", elements, ", ", " }'")


def _add(kind: str, text: str) -> str:
    return f"PreUp = nft 'add {kind} {LIMITS_TABLE} {text}'"
