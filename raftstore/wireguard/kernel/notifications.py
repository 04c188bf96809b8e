"""Reports which subjects have changed, from netlink notifications in the calling thread's network namespace.

Each subject has its own socket, with a filter that accepts only that subject's messages. Messages are never parsed,
because the consumer rereads the whole subject after any change. So a socket needs room for only one message. An
overflow means the same as a message, and a storm of notifications costs this process no more than a single one.

The kernel sends no notifications for proxy entries, multicast addresses, WireGuard's keys and peers, `iptables-legacy`
tables, or most sysctls, such as `arp_ignore`, `arp_announce`, `proxy_delay` and `accept_ra`.
"""

import enum
import errno
import socket
import struct
import weakref
from collections.abc import Collection, Iterable, Sequence

from raftstore.system.classic_bpf import Attribute, Bytes, Rule, compile_rules, filter_socket
from raftstore.wireguard.kernel.state import MARK, number_of

READS_MAX = 32  # This many messages per subject are read at a time. The rest count as the next change.

# Names and values from <linux/rtnetlink.h>, <linux/neighbour.h> and <linux/netfilter/nfnetlink.h>.
_NETLINK_NETFILTER = 12
_NFNLGRP_NFTABLES = 7
_RTNLGRP_LINK = 1
_RTNLGRP_NEIGH = 3
_RTNLGRP_TC = 4
_RTNLGRP_IFADDR = (5, 9)  # IPv4 and IPv6
_RTNLGRP_ROUTE = (7, 11)
_RTNLGRP_RULE = (8, 19)
_RTNLGRP_NETCONF = (24, 25)
_RTNLGRP_NEXTHOP = 32
_RTM_NEWLINK = 16
_RTM_DELADDR = 21
_RTM_NEWROUTE = 24
_RTM_DELROUTE = 25
_RTM_NEWNEIGH = 28
_RTM_DELQDISC = 37
_RTM_NEWTFILTER = 44
_RTM_DELTFILTER = 45
_RTA_OIF = 4
_NUD_FAILED = 0x20
_PROTOCOLS_OF_NO_DAEMON = (2, 3, 4, 9, 16, MARK)  # kernel, boot, static, ra, dhcp, and the gateways' own

# Field offsets. Link, address, neighbour and `tc` messages all have the interface index at the same offset.
_AT_TYPE = 4
_AT_PREFIX_LENGTH = 17
_AT_DEVICE = 20
_AT_PROTOCOL = 21
_AT_NEIGHBOUR_STATE = 24
_AT_ROUTE_ATTRIBUTES = 28

_DROP = 0
_TAKE = 0xFFFF_FFFF


class Subject(enum.Enum):
    """What may have changed. The value is its name in messages."""

    # Also rules, `forwarding`, `proxy_arp` and `proxy_ndp`. It covers the routes that belong to no other subject.
    SETUP = "devices, addresses and routes"
    LEARNED_ROUTES = "the routes of routing daemons"  # except default routes
    # A route through the tunnel or a `tc` filter on it was removed. Or the tunnel or `inner` changed, and may have
    # silently lost routes and proxy entries.
    TUNNEL = "the routes to clients"
    FILTERS = "tc filters"
    FIREWALL = "nftables"
    FAILED_NEIGHBOURS = "neighbour entries"  # on `inner`


class Notifications:
    """Starts listening at the first call to `news`. No method blocks. Only one thread may use this at a time."""

    def __init__(self, subjects: Collection[Subject], tunnel: str, inner: str = "") -> None:
        self._subjects = frozenset(subjects)
        self._devices = (tunnel, inner)
        self._numbers: list[int] | None = None  # the interface indexes that the filters were built for
        self._sockets: dict[Subject, socket.socket] = {}
        self.unheard: dict[Subject, str] = {}  # the subjects that this process cannot subscribe to, with the reasons
        weakref.finalize(self, _close_all, self._sockets)

    def news(self) -> set[Subject]:
        """Return the subjects that may have changed since the last call. Those in `unheard` are always included."""
        numbers = [number_of(device) for device in self._devices]
        if numbers != self._numbers:
            self._listen(numbers)
            return set(self._subjects)
        return {subject for subject, listener in self._sockets.items() if _drain(listener)}.union(self.unheard)

    def close(self) -> None:
        """Stop listening until the next call to `news`."""
        _close_all(self._sockets)
        self._numbers = None

    def _listen(self, numbers: list[int]) -> None:
        self.close()
        self._numbers = numbers
        self.unheard = {}
        for subject in self._subjects:
            try:
                self._sockets[subject] = _listener(subject, *numbers)
            except OSError as problem:
                self.unheard[subject] = problem.strerror or str(problem)


def _close_all(sockets: dict[Subject, socket.socket]) -> None:
    while sockets:
        sockets.popitem()[1].close()


def _drain(listener: socket.socket) -> bool:
    """Drain the socket, and return whether it had a message or dropped one."""
    for count in range(READS_MAX):
        try:
            listener.recv(1)
        except BlockingIOError:
            return count > 0
        except OSError as problem:
            if problem.errno != errno.ENOBUFS:  # The state is unknown, so anything may have changed.
                break
    return True


def _listener(subject: Subject, tunnel: int, inner: int) -> socket.socket:
    family = _NETLINK_NETFILTER if subject is Subject.FIREWALL else socket.NETLINK_ROUTE
    groups, rules, otherwise = _selection(subject, tunnel, inner)
    made = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, family)
    try:
        made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 0)  # The kernel raises this to its minimum.
        filter_socket(made, compile_rules(rules, otherwise))
        made.bind((0, sum(1 << (group - 1) for group in groups)))
    except OSError:
        made.close()
        raise
    return made


def _selection(subject: Subject, tunnel: int, inner: int) -> tuple[Sequence[int], list[Rule], int]:
    """Return the multicast groups of a subject, the rules of its filter, and the verdict for all other messages."""
    through_tunnel = Attribute(_AT_ROUTE_ATTRIBUTES, _RTA_OIF, struct.pack("=I", tunnel))
    routes = (_RTM_NEWROUTE, _RTM_DELROUTE)
    no_clients = _rules(routes, [through_tunnel], _DROP)
    is_not_learned = [Bytes(_AT_PREFIX_LENGTH, b"\0")]
    is_not_learned += [Bytes(_AT_PROTOCOL, bytes([protocol])) for protocol in _PROTOCOLS_OF_NO_DAEMON]
    match subject:
        case Subject.SETUP:
            no_learned = _rules(routes, is_not_learned, _TAKE) + [Rule([_is_of_type(kind)], _DROP) for kind in routes]
            # An IPv4 route is removed silently along with its device, its source address or its next hop.
            groups = (_RTNLGRP_LINK, *_RTNLGRP_IFADDR, _RTNLGRP_NEXTHOP, *_RTNLGRP_RULE, *_RTNLGRP_NETCONF)
            return (*groups, *_RTNLGRP_ROUTE), no_clients + no_learned, _TAKE
        case Subject.LEARNED_ROUTES:
            return _RTNLGRP_ROUTE, no_clients + _rules(routes, is_not_learned, _DROP), _TAKE
        case Subject.TUNNEL:
            rules = _rules([_RTM_DELROUTE], [through_tunnel], _TAKE)
            rules += _rules([_RTM_NEWLINK, _RTM_DELADDR], [_is_about(tunnel), _is_about(inner)], _TAKE)
            rules += _rules([_RTM_DELQDISC, _RTM_NEWTFILTER, _RTM_DELTFILTER], [_is_about(tunnel)], _TAKE)
            return (_RTNLGRP_LINK, *_RTNLGRP_IFADDR, *_RTNLGRP_ROUTE, _RTNLGRP_TC), rules, _DROP
        case Subject.FILTERS:
            return [_RTNLGRP_TC], [], _TAKE
        case Subject.FIREWALL:
            return [_NFNLGRP_NFTABLES], [], _TAKE
        case Subject.FAILED_NEIGHBOURS:
            has_failed = Bytes(_AT_NEIGHBOUR_STATE, struct.pack("=H", _NUD_FAILED))
            return [_RTNLGRP_NEIGH], [Rule([_is_of_type(_RTM_NEWNEIGH), _is_about(inner), has_failed], _TAKE)], _DROP


def _rules(kinds: Iterable[int], tests: Collection[Bytes | Attribute], verdict: int) -> list[Rule]:
    """Return the rules for the messages of these types that pass any of the tests."""
    return [Rule([_is_of_type(kind), test], verdict) for kind in kinds for test in tests]


def _is_of_type(kind: int) -> Bytes:
    return Bytes(_AT_TYPE, struct.pack("=H", kind))


def _is_about(device: int) -> Bytes:
    return Bytes(_AT_DEVICE, struct.pack("=I", device))
