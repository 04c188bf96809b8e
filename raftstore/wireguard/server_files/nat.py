"""Determines the direction of a NAT rule in a server file. `masquerade` replaces only NAT out of the tunnel.

It understands the common syntax of iptables, nftables and firewalld. A condition that it cannot parse, such as a
variable, is assumed to match client packets.
"""

import re
from bisect import bisect_right
from collections.abc import Iterable
from functools import cached_property
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from raftstore.wireguard.server_files.model import Network, Server

DELETES = re.compile(r" (-D|--delete|delete) ")

_NAT = re.compile(
    r"(-j|--jump) (MASQUERADE|SNAT)\b|\bnft\b.*\b(masquerade|snat)\b|\brule\b.* masquerade|--add-masquerade"
)
_QUOTES = re.compile(r"""[\\"']""")
_USUAL_TUNNEL = re.compile(r"%i|wg\d*[+*]?")

_IN_INTERFACE = "-i|--in-interface|iifname|iif"
_OUT_INTERFACE = "-o|--out-interface|oifname|oif"
_SOURCE = "-s|--source|--src|--src-range|saddr|source address"
_DESTINATION = "-d|--destination|--dst|--dst-range|daddr|destination address"

_Span = tuple[tuple[int, int], tuple[int, int]]  # first and last address, each as (IP version, address)


class _Condition(NamedTuple):
    """The values that a rule matches, or those that it excludes. Both are empty if it has no such condition."""

    only: list[str]
    but: list[str]


def adds_source_nat(command: str) -> bool:
    """Return whether the command adds a source NAT rule, in either direction."""
    return bool(_NAT.search(command)) and not DELETES.search(command)


def output_interface(command: str) -> str | None:
    """Return the output interface that the rule is limited to, if there is exactly one."""
    devices = _condition(_OUT_INTERFACE, command).only
    return devices[0] if len(devices) == 1 else None


class Tunnel:
    """The device of a parsed server, and the addresses behind it. `device` is its name, if known."""

    def __init__(self, server: Server, device: str | None) -> None:
        self._server = server
        self._device = device

    def is_left_through(self, rule: str) -> bool:
        """Return whether the rule may match packets that clients send out of the tunnel."""
        return self._may_come_from_clients(rule) and not self._leads_only_to_clients(rule)

    def _may_come_from_clients(self, rule: str) -> bool:
        if any(map(self._is_device, _condition(_IN_INTERFACE, rule).but)):
            return False
        sources = _spans(_condition(_SOURCE, rule).only)
        return not sources or not self._server.peers or any(map(self._all_addresses.overlaps, sources))

    def _leads_only_to_clients(self, rule: str) -> bool:
        devices = _condition(_OUT_INTERFACE, rule).only
        if devices and all(map(self._is_device, devices)):
            return True
        # The server's own network may be part of the LAN. A rule for that case names the LAN interface.
        inside = self._addresses_of_peers if devices else self._all_addresses
        destinations = _spans(_condition(_DESTINATION, rule).only)
        return bool(destinations) and all(map(inside.covers, destinations))

    def _is_device(self, name: str) -> bool:
        return name == self._device or bool(_USUAL_TUNNEL.fullmatch(name))

    @cached_property
    def _networks_of_peers(self) -> list[Network]:
        """A default route, or half of one, is not imported. It would make every destination a client."""
        return [network for peer in self._server.peers for network in peer.allowed_ips if network.prefixlen > 1]

    @cached_property
    def _addresses_of_peers(self) -> _Addresses:
        return _Addresses(self._networks_of_peers)

    @cached_property
    def _all_addresses(self) -> _Addresses:
        return _Addresses([*self._networks_of_peers, *(address.network for address in self._server.addresses)])


class _Addresses:
    """A set of addresses. It is searched by bisection, because a file may have thousands of both rules and peers."""

    def __init__(self, networks: Iterable[Network]) -> None:
        self._firsts: list[tuple[int, int]] = []
        self._lasts: list[tuple[int, int]] = []
        for (version, start), last in sorted(map(_span_of, networks)):
            if self._lasts and (version, start - 1) <= self._lasts[-1]:
                self._lasts[-1] = max(self._lasts[-1], last)
            else:
                self._firsts.append((version, start))
                self._lasts.append(last)

    def covers(self, span: _Span) -> bool:
        first, last = span
        place = bisect_right(self._firsts, first)
        return place > 0 and last <= self._lasts[place - 1]

    def overlaps(self, span: _Span) -> bool:
        first, last = span
        place = bisect_right(self._firsts, last)
        return place > 0 and first <= self._lasts[place - 1]


def _condition(names: str, rule: str) -> _Condition:
    form = rf" (?P<before>! )?(?:{names})[ =](?:(?P<behind>!= ?|! |ne )|== ?|eq )?(?P<values>\{{[^{{}}]*\}}|\S+)"
    found = re.search(form, _QUOTES.sub("", rule))
    if found is None:
        return _Condition([], [])
    values = found["values"].strip("{}").replace(",", " ").split()
    return _Condition([], values) if found["before"] or found["behind"] else _Condition(values, [])


def _spans(texts: Iterable[str]) -> list[_Span]:
    """Parse addresses, networks and ranges. Returns an empty list if any of them cannot be parsed."""
    try:
        return [_read_span(text) for text in texts]
    except ValueError:
        return []


def _read_span(text: str) -> _Span:
    if "-" not in text:
        return _span_of(ip_network(text, strict=False))
    first, last = map(ip_address, text.split("-"))
    return (first.version, int(first)), (last.version, int(last))


def _span_of(network: Network) -> _Span:
    return (network.version, int(network.network_address)), (network.version, int(network.broadcast_address))
