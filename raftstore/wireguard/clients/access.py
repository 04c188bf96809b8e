"""A client's access list: the only destinations that the gateways let it reach. Without a list it is not restricted.

A list can also exclude networks, which are written like `!10.0.0.0/24`. A destination inside an excluded network is
reachable only through an entry that lies within that network. Every list excludes the clients' ranges in this way. Port
53 of the DNS servers always passes.

An exclusion is one of the list's texts, and not a field of its own. A release that knows no exclusions would ignore a
field, but it cannot read that text. So it does not serve such a client.
"""

import re
from collections.abc import Iterable
from functools import lru_cache
from ipaddress import IPv4Network, IPv6Network, ip_interface
from typing import NamedTuple

from raftstore.config.typed_values import reading
from raftstore.errors import InvalidArgument

ACCESS_RULES_MAX = 16  # The entries of one WireGuard client's access list. More raise InvalidArgument.
# The distinct access lists in a cluster. Any number of clients can share one. One more raises InvalidArgument, because
# every gateway compiles all of them whenever one changes.
ACCESS_LISTS_MAX = 256
EXCLUDED = "!"  # precedes an excluded network
ICMP = "icmp"
PORT_PROTOCOLS = {"tcp": 6, "udp": 17}  # with their numbers

_PORT_MAX = 65_535
_FORMS = "write it like 10.0.0.0/24, 10.0.0.20:443/tcp, 10.0.0.20:8000-8099 or [fd00::20]:443/tcp"
_RULE = re.compile(
    r"""(?: (?P<plain>[0-9.]+) | \[ (?P<bracketed>[0-9a-f:]+ (?:/[0-9]+)?) \]
          | (?P<bare>[0-9a-f]*:[0-9a-f]*:[0-9a-f:]*) )
        (?P<length>/[0-9]+)?
        (?: : (?P<first>[0-9]{1,9}) (?: - (?P<last>[0-9]{1,9}) )? )?
        (?: / (?P<protocol>[a-z][a-z0-9]*) )?
    """,
    re.VERBOSE,
)


class AccessRule(NamedTuple):
    """One destination, or an excluded network. Ports without a protocol mean both TCP and UDP."""

    network: IPv4Network | IPv6Network
    ports: range | None = None
    protocol: str | None = None
    is_excluded: bool = False  # Then it has neither ports nor a protocol.

    def __str__(self) -> str:
        place = str(self.network.network_address if self.network.num_addresses == 1 else self.network)
        if self.is_excluded:
            return EXCLUDED + place
        if self.network.version == 6 and (self.ports or self.protocol):
            place = f"[{place}]"
        return place + (f":{self.port_text}" if self.ports else "") + (f"/{self.protocol}" if self.protocol else "")

    @property
    def port_text(self) -> str:
        """Its ports, such as "443" or "8000-8099"."""
        assert self.ports
        return str(self.ports[0]) if len(self.ports) == 1 else f"{self.ports[0]}-{self.ports[-1]}"


def access_list(texts: Iterable[str]) -> tuple[str, ...]:
    """Return the list in its usual form, so that equal lists compare equal. Raises InvalidArgument."""
    return _usual_list(tuple(texts))


@lru_cache(2 * ACCESS_LISTS_MAX)
def _usual_list(texts: tuple[str, ...]) -> tuple[str, ...]:
    with reading("allow"):
        rules = set(map(read_rule, texts))
    if len(rules) > ACCESS_RULES_MAX:
        problem = f"the list has {len(rules)} entries, and the limit is {ACCESS_RULES_MAX}"
        remedy = f"allow a larger network and exclude parts of it, with --exclude or as {EXCLUDED}10.0.0.0/24"
        raise InvalidArgument("allow", f"{problem}; {remedy}, or use ranges of ports")
    if rules and all(rule.is_excluded for rule in rules):
        remedy = "also allow what the client may reach, such as 0.0.0.0/0 for everything else"
        raise InvalidArgument("allow", f"a list that only excludes would reach nothing; {remedy}")
    return tuple(map(str, sorted(rules, key=_position)))


def is_exclusion(text: object) -> bool:
    """Return whether this entry of a list excludes a network."""
    return isinstance(text, str) and text.startswith(EXCLUDED)


def _position(rule: AccessRule) -> tuple[bool, int, IPv4Network | IPv6Network, str]:
    return rule.is_excluded, rule.network.version, rule.network, str(rule)


def read_rule(text: str) -> AccessRule:
    """Read an entry of a list. Raises ValueError for anything that could allow more than its writer meant."""
    found = _RULE.fullmatch(text.lower().removeprefix(EXCLUDED))
    if found is None:
        raise ValueError(f"{text!r} is not an IP address or a network with an optional port; {_FORMS}")
    try:
        rule = _rule(found)
        return _exclusion(rule) if is_exclusion(text) else rule
    except ValueError as problem:
        raise ValueError(f"{text!r} cannot be used, because {problem}") from None


def _rule(found: re.Match[str]) -> AccessRule:
    protocol = found["protocol"]
    ports = _ports(int(found["first"]), int(found["last"] or found["first"])) if found["first"] else None
    if found["bare"] and not found["length"] and (ports or protocol):  # fd00::20:443 is an address, too.
        raise ValueError("an IPv6 address needs brackets before a port or a protocol, as in [fd00::20]:443/tcp")
    if protocol not in (None, ICMP, *PORT_PROTOCOLS):
        raise ValueError("the protocols are tcp, udp and icmp")
    if ports and protocol == ICMP:
        raise ValueError("ICMP has no ports")
    place = (found["plain"] or found["bracketed"] or found["bare"]) + (found["length"] or "")
    return AccessRule(_network(place), ports, protocol)


def _exclusion(rule: AccessRule) -> AccessRule:
    if rule.ports or rule.protocol:
        raise ValueError("only whole addresses and networks can be excluded; then allow the ports that are needed")
    return rule._replace(is_excluded=True)


def _ports(first: int, last: int) -> range:
    if not 0 < first <= last <= _PORT_MAX:
        raise ValueError(f"ports go from 1 to {_PORT_MAX}, and a range begins with the lower one")
    return range(first, last + 1)


def _network(text: str) -> IPv4Network | IPv6Network:
    try:
        typed = ip_interface(text)
    except ValueError:
        raise ValueError(f"{text} is not an IP address or a network; {_FORMS}") from None
    if typed.ip != typed.network.network_address:
        raise ValueError(f"it may mean the host {typed.ip} or the network {typed.network}; write one of those")
    return typed.network
