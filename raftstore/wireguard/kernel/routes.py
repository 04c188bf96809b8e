"""Reads the kernel's routes, in the network namespace of the thread, at a cost that suits a router with a full table.

The routes come straight from netlink, because `ip` and its JSON take seconds for 200,000 of them. Routes that differ
only in their destination's address form a group, which is parsed once. A large table is kept until the kernel
notifies a change.
"""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import threading
import time
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from ipaddress import IPv4Network, IPv6Network, ip_address
from itertools import islice
from typing import NamedTuple

from raftstore.system.programs import NotReadyYet
from raftstore.wireguard.kernel.netlink import ATTRIBUTE, aligned, dump, read_attributes
from raftstore.wireguard.kernel.notifications import Notifications, Subject
from raftstore.wireguard.kernel.state import Network

KEPT_ROUTES_MIN = 500  # So many routes, with those to clients, are read again only after a change.
MANY_ROUTES = 5_000  # A machine with so many routes of its own is not asked for them again within `REUSE_S`.
REUSE_S = 30.0  # A gateway with many routes notices a changed one so much later.
# A routing daemon changes a full table all the time. For that alone, so many routes a second are read on average.
LEARNED_ROUTES_PER_S = 1_000
OUTLINE_ROUTES = 2_000
FALLBACK_METRICS = range(820_000_000, 830_000_000)  # by which gateways know their routes of `fallback_routes.py`

# These have the names and the numbers of <linux/rtnetlink.h>.
_RTM_GETROUTE = 26
_RTM_F_CLONED = 0x200
_RTNH_F_DEAD = 1
_RTN_UNICAST = 1
_RTPROT_KERNEL = 2
_RTA_DST = 1
_RTA_OIF = 4
_RTA_GATEWAY = 5
_RTA_PRIORITY = 6
_RTA_PREFSRC = 7
_RTA_MULTIPATH = 9
_RTA_TABLE = 15
_RTA_VIA = 18
_SO_NETNS_COOKIE = 71

_ROUTE = struct.Struct("=BB3xBxBI")  # rtmsg: family, prefix length, protocol, type and flags
_NEXT_HOP = struct.Struct("=HBxi")  # rtnexthop: length, flags and device
_NUMBER = struct.Struct("=I")
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_ADDRESS_BYTES = {4: 4, 6: 16}


class NextHop(NamedTuple):
    """Where a route sends packets."""

    device: str
    router: str | None


class KernelRoute(NamedTuple):
    """An entry of a routing table."""

    table: int
    destination: Network
    metric: int
    source: str | None
    next_hops: tuple[NextHop, ...]  # There are none if the route does not forward, as a local one or a blackhole.
    is_kept: bool  # whether it has the protocol in `KEPT`


class _RouteGroup(NamedTuple):
    """Routes that differ only in the address of their destination."""

    first: KernelRoute
    addresses: list[bytes]  # sorted

    def route(self, address: bytes) -> KernelRoute:
        return self.first._replace(destination=_network(address, self.first.destination.prefixlen))

    def overlapping(self, network: Network) -> range:
        """Return the places in `addresses` of the routes that lie in this network, or in which it lies."""
        own = self.first.destination
        if network.version != own.version:
            return range(0)
        lowest = (int(network.network_address) & int(own.netmask)).to_bytes(_ADDRESS_BYTES[own.version], "big")
        return range(bisect_left(self.addresses, lowest), bisect_right(self.addresses, network[-1].packed))


class Routes:
    """The routes of one IP version at one moment. To iterate over them costs microseconds for each."""

    def __init__(self, groups: list[_RouteGroup]) -> None:
        self.groups = groups

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Routes) and self.groups == other.groups

    def __len__(self) -> int:
        return sum(len(group.addresses) for group in self.groups)

    def __iter__(self) -> Iterator[KernelRoute]:
        return (group.route(address) for group in self.groups for address in group.addresses)

    def where(self, is_wanted: Callable[[KernelRoute], bool]) -> Routes:
        """Return the routes that pass a test, which must not depend on the address of the destination."""
        return Routes([group for group in self.groups if is_wanted(group.first)])

    def outline(self) -> list[KernelRoute]:
        """Return all routes, or about `OUTLINE_ROUTES` if there are more.

        The groups take turns. So each router, device and table is there, and so are the default route and the LANs.
        """
        found: list[KernelRoute] = []
        groups = self.groups
        turn = 0
        while groups and len(found) < OUTLINE_ROUTES:
            found += (group.route(group.addresses[turn]) for group in groups)
            turn += 1
            groups = [group for group in groups if turn < len(group.addresses)]
        return found

    def overlapping(self, networks: Collection[Network], *, of_each_group: int | None = None) -> Iterator[KernelRoute]:
        """Yield for each network the routes that lie in it or in which it lies. `of_each_group` limits their number."""
        for group in self.groups:
            for network in networks:
                for place in islice(group.overlapping(network), of_each_group):
                    yield group.route(group.addresses[place])


class _KeptRoutes:
    """The routes of a large table, and the notifications that have outdated them. Any thread may use this."""

    def __init__(self, version: int, tunnel: str, routes: Routes) -> None:
        self._version = version
        self._tunnel = tunnel
        self._lock = threading.Lock()
        # Their first answer names both subjects, which covers a change since `routes` were read.
        self._notifications = Notifications((Subject.SETUP, Subject.LEARNED_ROUTES), tunnel)
        self._news: set[Subject] = set()
        self.routes = routes
        self._read_s = time.monotonic()  # when the last reading has begun

    def reused_until_s(self, subject: Subject) -> float:
        count = len(self.routes)
        if count < MANY_ROUTES:
            return 0.0
        return self._read_s + max(REUSE_S, count / LEARNED_ROUTES_PER_S if subject is Subject.LEARNED_ROUTES else 0.0)

    def get(self) -> Routes:
        with self._lock:
            self._news |= self._notifications.news()
            if any(time.monotonic() >= self.reused_until_s(subject) for subject in self._news):
                self._read_s = time.monotonic()
                self.routes = _without_ours(_parse(self._version, _dump(self._version)), self._tunnel)
                self._news = set()
            return self.routes


_kept: dict[tuple[bytes, int, str], _KeptRoutes] = {}  # by namespace, IP version and tunnel


def machine_routes(version: int, tunnel: str) -> Routes:
    """Return the routes of all tables, except those through the device `tunnel`, which has one for each client.

    The gateways' fallback routes are left out too. If there are `MANY_ROUTES`, a change may be missing until the time
    that `reused_until_s` tells.
    """
    key = (_namespace(), version, tunnel)
    if kept := _kept.get(key):
        return kept.get()
    everything = _parse(version, _dump(version))
    routes = _without_ours(everything, tunnel)
    if len(everything) >= KEPT_ROUTES_MIN:
        _kept.setdefault(key, _KeptRoutes(version, tunnel, routes))
    return routes


def reused_until_s(tunnel: str, subject: Subject) -> float:
    """Return from when on `machine_routes` shows a change of this subject that was made by now. This never waits."""
    return max((kept.reused_until_s(subject) for kept in _kept_here(tunnel)), default=0.0)


def count_kept(tunnel: str) -> int:
    """Return how many routes `machine_routes` has found last in large tables. This never waits."""
    return sum(len(kept.routes) for kept in _kept_here(tunnel))


def _kept_here(tunnel: str) -> list[_KeptRoutes]:
    namespace = _namespace()
    return [kept for version in _FAMILIES if (kept := _kept.get((namespace, version, tunnel)))]


def _without_ours(routes: Routes, tunnel: str) -> Routes:
    routes = routes.where(lambda route: [hop.device for hop in route.next_hops] != [tunnel])
    return routes.where(lambda route: route.metric not in FALLBACK_METRICS)


def table_routes(version: int, table: int) -> Routes:
    """Return the routes that one table has now. The size of other tables costs nothing."""
    return _parse(version, _dump(version, table)).where(lambda route: route.table == table)


def _namespace() -> bytes:
    """Return what tells this network namespace from others. Before Linux 5.14 only its inode does."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made, contextlib.suppress(OSError):
        return made.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8)
    return os.readlink(b"/proc/thread-self/ns/net")


# --- netlink ----------------------------------------------------------------------------------------------------------
def _dump(version: int, table: int | None = None) -> dict[bytes, list[bytes]]:
    """Ask the kernel, and return the destinations' addresses by what is left of their messages without them."""
    request = _ROUTE.pack(_FAMILIES[version], 0, 0, 0, 0)
    if table is not None:
        request += ATTRIBUTE.pack(ATTRIBUTE.size + _NUMBER.size, _RTA_TABLE) + _NUMBER.pack(table)
    try:
        return _group(dump(_RTM_GETROUTE, request), _ADDRESS_BYTES[version])
    except FileNotFoundError:  # The table has never had a route.
        return {}
    except OSError as problem:
        raise NotReadyYet(f"cannot read the kernel's IPv{version} routes: {problem}") from None


def _group(messages: Iterable[bytes], address_bytes: int) -> dict[bytes, list[bytes]]:
    """Take each message's destination out of it. This loop must be quick."""
    found: dict[bytes, list[bytes]] = defaultdict(list)
    destination = ATTRIBUTE.pack(ATTRIBUTE.size + address_bytes, _RTA_DST)
    for message in messages:
        if message[1]:  # the prefix length
            at = _ROUTE.size
            while not message.startswith(destination, at):
                at += aligned(ATTRIBUTE.unpack_from(message, at)[0])
            behind = at + len(destination) + address_bytes
            found[message[:at] + message[behind:]].append(message[behind - address_bytes : behind])
        else:
            found[message].append(bytes(address_bytes))
    return found


def _parse(version: int, dumped: Mapping[bytes, list[bytes]]) -> Routes:
    devices = dict(socket.if_nameindex())
    groups = []
    for message, addresses in dumped.items():
        family, prefix_length, protocol, kind, flags = _ROUTE.unpack_from(message)
        if family != _FAMILIES[version] or flags & _RTM_F_CLONED:
            continue
        attributes = read_attributes(message[_ROUTE.size :])
        addresses.sort()
        first = KernelRoute(
            table=_number(attributes, _RTA_TABLE),
            destination=_network(addresses[0], prefix_length),
            metric=_number(attributes, _RTA_PRIORITY),
            source=str(ip_address(attributes[_RTA_PREFSRC])) if _RTA_PREFSRC in attributes else None,
            next_hops=_next_hops(attributes, flags, devices) if kind == _RTN_UNICAST else (),
            is_kept=protocol == _RTPROT_KERNEL,
        )
        groups.append(_RouteGroup(first, addresses))
    return Routes(groups)


def _next_hops(attributes: Mapping[int, bytes], flags: int, devices: Mapping[int, str]) -> tuple[NextHop, ...]:
    hops = [(flags, _number(attributes, _RTA_OIF), attributes)]
    several = attributes.get(_RTA_MULTIPATH, b"")
    while several:
        length, hop_flags, device = _NEXT_HOP.unpack_from(several)
        hops.append((hop_flags, device, read_attributes(several[_NEXT_HOP.size : length])))
        several = several[aligned(length) :]
    return tuple(
        NextHop(devices[device], _router(of_hop))
        for hop_flags, device, of_hop in hops
        if device in devices and not hop_flags & _RTNH_F_DEAD
    )


def _router(attributes: Mapping[int, bytes]) -> str | None:
    """A router of the other IP version follows two bytes for its family. Other families mean nothing here."""
    packed = attributes.get(_RTA_GATEWAY) or attributes.get(_RTA_VIA, b"")[2:]
    return str(ip_address(packed)) if len(packed) in _ADDRESS_BYTES.values() else None


def _number(attributes: Mapping[int, bytes], kind: int) -> int:
    return int(_NUMBER.unpack(attributes[kind])[0]) if kind in attributes else 0


def _network(address: bytes, prefix_length: int) -> Network:
    kind = IPv4Network if len(address) == _ADDRESS_BYTES[4] else IPv6Network
    return kind((address, prefix_length), strict=False)
