"""Turns access lists into what a filter looks up: for each network, the services that a packet may be for.

The longest network that covers a destination decides alone. A *service* is one number for a protocol and a port, so
that every kind of entry is a few ranges of numbers.

A list also passes these, without which its destinations would not work:

- Port 53 of the DNS servers.
- ICMP errors to a listed network, which path MTU discovery needs.
- Fragments to a listed network, except the first. Only that one has the port, and the others are useless without it.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from functools import lru_cache, reduce
from ipaddress import ip_network
from socket import IPPROTO_ICMP, IPPROTO_ICMPV6

from raftstore.wireguard.clients.access import ACCESS_LISTS_MAX, ICMP, PORT_PROTOCOLS, AccessRule, read_rule
from raftstore.wireguard.kernel.state import Address, Network, covers

Services = tuple[range, ...]  # sorted and disjoint
Reach = Mapping[Network, Services]  # A destination that no network covers is refused.

PORT_BITS = 16  # ICMP has its type and its code there.
ICMP_PROTOCOLS = {4: IPPROTO_ICMP, 6: IPPROTO_ICMPV6}
# These two are not protocols of IP, whose numbers end at 255.
LATER_FRAGMENT = 256
UNREADABLE = 257  # It is too short, has too many extension headers, or asks its destination to send it on.
EVERYTHING: Services = (range((UNREADABLE + 1) << PORT_BITS),)

_ALL_PORTS = range(1 << PORT_BITS)
_DNS_PORTS = range(53, 54)
_ICMP_ERROR_TYPES = {4: (3, 11, 12), 6: (1, 2, 3, 4)}


def services(protocol: int, ports: range = _ALL_PORTS) -> range:
    """Return the services for these ports of a protocol."""
    return range((protocol << PORT_BITS) + ports.start, (protocol << PORT_BITS) + ports.stop)


def merged(ranges: Iterable[range]) -> Services:
    """Return the services that are in any of these ranges."""
    result: list[range] = []
    for each in sorted(filter(None, ranges), key=lambda each: each.start):
        if result and each.start <= result[-1].stop:
            result[-1] = range(result[-1].start, max(result[-1].stop, each.stop))
        else:
            result.append(each)
    return tuple(result)


@lru_cache(2 * ACCESS_LISTS_MAX)
def reach_of(allow: tuple[str, ...], ranges: tuple[Network, ...], dns: tuple[Address, ...]) -> Reach:
    """Return what a client with this list may reach. The clients' `ranges` are excluded from every list."""
    rules = [*map(read_rule, allow), *(AccessRule(ip_network(server), _DNS_PORTS) for server in dns)]
    excluded = [*ranges, *(rule.network for rule in rules if rule.is_excluded)]
    entries = [rule for rule in rules if not rule.is_excluded]
    networks = {*excluded, *(entry.network for entry in entries)}
    return {network: _open_in(network, entries, excluded) for network in networks}


def common_reach(reaches: Collection[Reach]) -> Reach:
    """Return what all of these allow."""
    networks = {network for reach in reaches for network in reach}
    return {network: reduce(_common, (_looked_up(reach, network) for reach in reaches)) for network in networks}


def _open_in(network: Network, entries: Collection[AccessRule], excluded: Collection[Network]) -> Services:
    """Only the entries within the innermost exclusion count."""
    shortest = max((each.prefixlen for each in excluded if covers(each, network)), default=0)
    counting = (entry for entry in entries if entry.network.prefixlen >= shortest and covers(entry.network, network))
    return merged(each for entry in counting for each in _opened_by(entry))


def _opened_by(entry: AccessRule) -> Iterator[range]:
    icmp = ICMP_PROTOCOLS[entry.network.version]
    if entry.protocol == ICMP:
        yield services(icmp)
    elif entry.protocol or entry.ports:
        protocols = [PORT_PROTOCOLS[entry.protocol]] if entry.protocol else PORT_PROTOCOLS.values()
        yield from (services(protocol, entry.ports or _ALL_PORTS) for protocol in protocols)
    else:
        yield from EVERYTHING
    yield from (services(icmp, range(kind << 8, (kind + 1) << 8)) for kind in _ICMP_ERROR_TYPES[entry.network.version])
    yield services(LATER_FRAGMENT)


def _looked_up(reach: Reach, network: Network) -> Services:
    covering = [each for each in reach if covers(each, network)]
    return reach[max(covering, key=lambda each: each.prefixlen)] if covering else ()


def _common(first: Services, second: Services) -> Services:
    return merged(range(max(a.start, b.start), min(a.stop, b.stop)) for a in first for b in second)
