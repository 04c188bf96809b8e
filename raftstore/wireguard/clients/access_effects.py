"""Finds the entries of an access list that do not do what their writer expects."""

from collections.abc import Collection, Iterable, Iterator, Mapping
from ipaddress import collapse_addresses, ip_network
from itertools import islice
from typing import Any

from raftstore.config import WireguardTable
from raftstore.errors import InvalidArgument
from raftstore.system.ip_stack import Network, covers
from raftstore.system.wording import listed
from raftstore.wireguard.clients.access import PORT_PROTOCOLS, AccessRule, read_rule
from raftstore.wireguard.clients.entry import ClientEntry, printable
from raftstore.wireguard.clients.metadata import DNS_AND_NTP, blocked_services
from raftstore.wireguard.clients.reach import common_destinations

NAMED_MAX = 3  # the other clients in the remarks on one list
_INTERNET_BITS_MAX = 3  # A destination as large as 2000::/3 stands for the Internet.


class _List:
    """An access list, with the clients' ranges among its exclusions."""

    def __init__(self, allow: Iterable[str], ranges: Iterable[Network]) -> None:
        rules = [read_rule(text) for text in allow]
        self.destinations = [rule for rule in rules if not rule.is_excluded]
        self.exclusions = [rule for rule in rules if rule.is_excluded]
        self._excluded = [*ranges, *(rule.network for rule in self.exclusions)]

    def opens(self, rule: AccessRule, networks: Iterable[Network]) -> bool:
        """Return whether this destination lets packets through to any part of these networks."""
        holes = [each for each in self._excluded if not covers(each, rule.network)]
        shared = (max(rule.network, each, key=_length) for each in networks if each.overlaps(rule.network))
        return not all(is_covered(part, holes) for part in shared)

    def reaches(self, networks: Collection[Network]) -> bool:
        """Return whether any packet gets through to any part of these networks."""
        return any(self.opens(rule, networks) for rule in self.destinations)

    def within(self, networks: Collection[Network]) -> list[AccessRule]:
        """Return the destinations that lie within one of these networks."""
        return [rule for rule in self.destinations if any(covers(each, rule.network) for each in networks)]


class AccessEffects:
    """What one client's list does in a cluster with this shared table, and with these other clients by name."""

    def __init__(
        self,
        gateways: WireguardTable,
        entries: Mapping[str, bytes],
        entry: ClientEntry,
        others: Mapping[str, ClientEntry],
    ) -> None:
        self._ranges = [ip_network(text) for text in gateways.clients]
        self._list = _List(entry.allow, self._ranges)
        self._own = _prefixes(entry)
        self._others = {name: (other.allow, _prefixes(other)) for name, other in others.items()}
        of_others = (prefix for _, prefixes in self._others.values() for prefix in prefixes)
        self._reach = [*common_destinations(gateways, entries), *of_others]

    def check(self, new: Iterable[str]) -> None:
        """Raise InvalidArgument if one of these entries of the list is certainly a mistake."""
        for rule in map(read_rule, new):
            if rule.is_excluded:
                whole = [each for each in self._list.within([rule.network]) if not (each.ports or each.protocol)]
                if is_covered(rule.network, [each.network for each in whole]):
                    remedy = f"take {listed(map(str, whole))} out of the list instead"
                    raise InvalidArgument("exclude", f"{rule.network} would stay reachable; {remedy}")
            elif not self._is_in_reach(rule):
                remedy = "a list only narrows `networks`, so add it there first"
                raise InvalidArgument("allow", f"{rule} is outside the networks that clients can reach; {remedy}")

    def remarks(self) -> Iterator[str]:
        """Yield a sentence for each entry that cannot work."""
        services = blocked_services(self._reach)
        for rule in self._list.destinations:
            if not self._is_in_reach(rule):
                yield f"{rule} cannot work, because it is outside the networks that clients can reach."
            elif not self._list.opens(rule, self._reach):
                yield f"{rule} cannot work, because the list excludes all that `networks` allows of it."
            elif rule.network in services and not _is_dns_or_ntp(rule):
                yield f"{rule} is a cloud's metadata service, where clients reach only DNS and NTP."
        yield from filter(None, map(self._about_exclusion, self._list.exclusions))
        yield from self._about_other_version()
        yield from islice(self._about_replies(), NAMED_MAX)

    def _is_in_reach(self, rule: AccessRule) -> bool:
        return any(map(rule.network.overlaps, self._reach))

    def _about_exclusion(self, rule: AccessRule) -> str | None:
        network = rule.network
        if not any(each.network != network and covers(each.network, network) for each in self._list.destinations):
            inner = listed(map(str, self._list.within([network])))
            still = f" The client still reaches {inner}." if inner else ""
            return f"Excluding {network} changes nothing, because no larger destination contains it.{still}"
        if not self._is_in_reach(rule):
            return f"Excluding {network} changes nothing, because it is outside the networks that clients can reach."
        return None

    def _about_other_version(self) -> Iterator[str]:
        excluded = {rule.network.version for rule in self._list.exclusions}
        unguarded = {prefix.version for prefix in self._own} - excluded if excluded else set()
        for rule in self._list.destinations:
            version = rule.network.version
            if version in unguarded and rule.network.prefixlen <= _INTERNET_BITS_MAX and self._is_in_reach(rule):
                effect = f"{rule} reaches the excluded hosts if they have IPv{version}"
                yield f"No IPv{version} network is excluded, so {effect}."

    def _about_replies(self) -> Iterator[str]:
        """A list also filters its client's replies, so two restricted clients must name each other."""
        lists: dict[tuple[str, ...], _List | None] = {}
        for name, (allow, prefixes) in self._others.items():
            if allow not in lists:
                lists[allow] = self._read(allow)
            if (theirs := lists[allow]) is None:
                continue
            name = printable(name)
            if (unanswered := self._list.within(prefixes)) and not theirs.reaches(self._own):
                problem = f"{unanswered[0]} cannot work, because the list of {name} drops its replies"
                yield f"{problem}. Add {_first_of(self._own, unanswered[0])} to that list."
            if (unanswered := theirs.within(self._own)) and not self._list.reaches(prefixes):
                problem = f"{unanswered[0]} in the list of {name} cannot work, because this list drops the replies"
                yield f"{problem}. Add {_first_of(prefixes, unanswered[0])} to this one."

    def _read(self, allow: tuple[str, ...]) -> _List | None:
        try:
            return _List(allow, self._ranges) if allow else None
        except AttributeError, ValueError:  # Its gateway reports a damaged list.
            return None


def is_covered(network: Network, parts: Iterable[Network]) -> bool:
    """Return whether these parts together have all addresses of the network."""
    overlapping: list[Any] = [part for part in parts if part.overlaps(network)]
    return any(covers(merged, network) for merged in collapse_addresses(overlapping))


def _prefixes(entry: ClientEntry) -> list[Network]:
    try:
        return [ip_network(text) for text in (*entry.addresses, *entry.networks)]
    except ValueError:  # No gateway serves a damaged entry.
        return []


def _first_of(prefixes: Iterable[Network], rule: AccessRule) -> str:
    """Return the prefix from which packets to this destination come, as an entry of a list."""
    return str(AccessRule(min(prefixes, key=lambda prefix: prefix.version != rule.network.version)))


def _length(network: Network) -> int:
    return network.prefixlen


def _is_dns_or_ntp(rule: AccessRule) -> bool:
    protocols = [number for name, number in PORT_PROTOCOLS.items() if rule.protocol in (None, name)]
    return any(protocol in protocols and rule.ports == range(port, port + 1) for protocol, port in DNS_AND_NTP)
