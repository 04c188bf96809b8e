"""Reads the kernel's routes in the calling thread's network namespace, cheaply enough for a full BGP table.

The routes come straight from netlink, because `ip` and its JSON take seconds for 200,000 of them. Routes that differ
only in their destination address form a group, which is parsed once. A large table is cached until the kernel reports a
change.
"""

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

KEPT_ROUTES_MIN = 500  # A table of this many routes, including client routes, is cached until it changes.
MANY_ROUTES = 5_000  # On a machine with this many routes of its own, they are not reread within `REUSE_S`.
REUSE_S = 30.0  # A gateway with many routes notices a change up to this much later.
# A routing daemon changes a full table constantly. Such changes alone cause this many routes per second to be read, on
# average.
LEARNED_ROUTES_PER_S = 1_000
OUTLINE_ROUTES = 2_000
FALLBACK_METRICS = range(820_000_000, 830_000_000)  # identify the routes of `fallback_routes.py`

# Names and values from <linux/rtnetlink.h>.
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
    """A routing table entry."""

    table: int
    destination: Network
    metric: int
    source: str | None
    next_hops: tuple[NextHop, ...]  # empty if the route does not forward, such as a local or blackhole route
    is_kept: bool  # whether it has the protocol in `KEPT`


class _RouteGroup(NamedTuple):
    """Routes that differ only in their destination address."""

    first: KernelRoute
    addresses: list[bytes]  # sorted

    def route(self, address: bytes) -> KernelRoute:
        return self.first._replace(destination=_network(address, self.first.destination.prefixlen))

    def overlapping(self, network: Network) -> range:
        """Return the indexes into `addresses` of the routes that are inside this network or contain it."""
        own = self.first.destination
        if network.version != own.version:
            return range(0)
        lowest = (int(network.network_address) & int(own.netmask)).to_bytes(_ADDRESS_BYTES[own.version], "big")
        return range(bisect_left(self.addresses, lowest), bisect_right(self.addresses, network[-1].packed))


class Routes:
    """A snapshot of the routes of one IP version. Iterating costs microseconds per route."""

    def __init__(self, groups: list[_RouteGroup]) -> None:
        self.groups = groups

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Routes) and self.groups == other.groups

    def __len__(self) -> int:
        return sum(len(group.addresses) for group in self.groups)

    def __iter__(self) -> Iterator[KernelRoute]:
        return (group.route(address) for group in self.groups for address in group.addresses)

    def where(self, is_wanted: Callable[[KernelRoute], bool]) -> Routes:
        """Return the routes that pass a test, which must not depend on the destination address."""
        return Routes([group for group in self.groups if is_wanted(group.first)])

    def outline(self) -> list[KernelRoute]:
        """Return all routes, or about `OUTLINE_ROUTES` if there are more.

        The groups are sampled round-robin, so every router, device and table is included, as are the default route and
        the LANs.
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
        """Yield the routes that are inside or contain each network. `of_each_group` limits their number."""
        for group in self.groups:
            for network in networks:
                for place in islice(group.overlapping(network), of_each_group):
                    yield group.route(group.addresses[place])


class _KeptRoutes:
    """The cached routes of a large table, and the notifications that invalidate them. Any thread may use this."""

    def __init__(self, version: int, tunnel: str, routes: Routes) -> None:
        self._version = version
        self._tunnel = tunnel
        self._lock = threading.Lock()
        # The first call to `news` returns both subjects, which covers any change since `routes` was read.
        self._notifications = Notifications((Subject.SETUP, Subject.LEARNED_ROUTES), tunnel)
        self._news: set[Subject] = set()
        self.routes = routes
        self._read_s = time.monotonic()  # when the last read started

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
    """Return the routes in all tables, except those through `tunnel`, which has one per client.

    The gateways' fallback routes are omitted too. With `MANY_ROUTES` or more, a change may not show until the time that
    `reused_until_s` returns.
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
    """Return when `machine_routes` will reflect a change that was just made to this subject. This never blocks."""
    return max((kept.reused_until_s(subject) for kept in _kept_here(tunnel)), default=0.0)


def count_kept(tunnel: str) -> int:
    """Return how many routes `machine_routes` has cached from large tables. This never blocks."""
    return sum(len(kept.routes) for kept in _kept_here(tunnel))


def _kept_here(tunnel: str) -> list[_KeptRoutes]:
    namespace = _namespace()
    return [kept for version in _FAMILIES if (kept := _kept.get((namespace, version, tunnel)))]


def _without_ours(routes: Routes, tunnel: str) -> Routes:
    routes = routes.where(lambda route: [hop.device for hop in route.next_hops] != [tunnel])
    return routes.where(lambda route: route.metric not in FALLBACK_METRICS)


def table_routes(version: int, table: int) -> Routes:
    """Return the current routes of one table. The size of other tables does not affect the cost."""
    return _parse(version, _dump(version, table)).where(lambda route: route.table == table)


def _namespace() -> bytes:
    """Return an identifier for this network namespace. Before Linux 5.14, only its inode is available."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as made, contextlib.suppress(OSError):
        return made.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8)
    return os.readlink(b"/proc/thread-self/ns/net")


# --- netlink ----------------------------------------------------------------------------------------------------------
def _dump(version: int, table: int | None = None) -> dict[bytes, list[bytes]]:
    """Dump the routes, and return their destination addresses grouped by the rest of each message."""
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
    """Cut the destination out of each message. This is a hot loop."""
    found: dict[bytes, list[bytes]] = defaultdict(list)
    destination = ATTRIBUTE.pack(ATTRIBUTE.size + address_bytes, _RTA_DST)
    for message in messages:
        if message[1]:  # the prefix length
            at = _ROUTE.size
            while not message.startswith(destination, at):
                at += aligned(ATTRIBUTE.unpack_from(message, at)[0])
            end = at + len(destination) + address_bytes
            found[message[:at] + message[end:]].append(message[end - address_bytes : end])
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
    """Return the next hop in a route's attributes, or None.

    A next hop of the other IP version follows a two-byte address family. Other families are ignored.
    """
    packed = attributes.get(_RTA_GATEWAY) or attributes.get(_RTA_VIA, b"")[2:]
    return str(ip_address(packed)) if len(packed) in _ADDRESS_BYTES.values() else None


def _number(attributes: Mapping[int, bytes], kind: int) -> int:
    return int(_NUMBER.unpack(attributes[kind])[0]) if kind in attributes else 0


def _network(address: bytes, prefix_length: int) -> Network:
    kind = IPv4Network if len(address) == _ADDRESS_BYTES[4] else IPv6Network
    return kind((address, prefix_length), strict=False)
