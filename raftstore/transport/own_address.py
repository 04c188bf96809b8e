"""Determines whether other machines can reach a node at the address where it listens.

A socket can be bound and still be unreachable: its host name may resolve to loopback, or the machine may have lost the
address since. The listener logs these messages, and `raftstore doctor` prints them.
"""

import errno
import socket
from collections.abc import Iterable, Sequence
from ipaddress import IPv6Address, ip_address
from typing import Any

from raftstore.transport.interfaces import Endpoint
from raftstore.transport.sockets import NOT_HERE, Resolved

LOOPBACK_REMEDY = "give the name this machine's network address in /etc/hosts, or remove the name from that file"


def is_local(resolved: Resolved) -> bool:
    """Return whether the address is currently local. This sends nothing, and does not touch the address's port."""
    family, (host, _port, *scope) = resolved
    try:
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind((host, 0, *scope))
            if family == socket.AF_INET:  # With ip_nonlocal_bind any address can be bound, but it cannot be a source.
                probe.connect(probe.getsockname())
            elif not IPv6Address(host).is_unspecified and IPv6Address(host).ipv4_mapped is None:
                return _is_own_source(family, probe.getsockname())
    except OSError as problem:
        return problem.errno not in (*NOT_HERE, errno.ENETUNREACH)  # Other errors say nothing about the address.
    return True


def has_ip(endpoint: Endpoint) -> bool:
    """Return whether the host is an IP address of this machine. A name is not resolved, so it never counts."""
    if endpoint.ip is None:
        return False
    return is_local((socket.AF_INET if endpoint.ip.version == 4 else socket.AF_INET6, (endpoint.host, 0)))


def _is_own_source(family: socket.AddressFamily, address: tuple[Any, ...]) -> bool:
    """Return whether the kernel would send to this address from the same address.

    With ip_nonlocal_bind, IPv6 accepts any bound source. But only a local address is chosen as its own source.
    """
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(address)
        return bool(probe.getsockname()[0] == address[0])


def is_meant_for_loopback(endpoint: Endpoint) -> bool:
    """Return whether this address was evidently meant to be local to one machine."""
    return endpoint.is_loopback() or endpoint.host.endswith((".localhost", "-localhost"))


def resolves_to_loopback(endpoint: Endpoint, resolved: Sequence[Resolved]) -> bool:
    """Return whether a name that other machines are to use has only loopback addresses here.

    Debian and cloud-init write the machine's own name into /etc/hosts as 127.0.1.1.
    """
    return not is_meant_for_loopback(endpoint) and all(ip_address(host_of(one)).is_loopback for one in resolved)


def can_change(endpoint: Endpoint) -> bool:
    """Return whether a socket on this address can become unreachable. Loopback and wildcard addresses cannot."""
    return not endpoint.is_loopback() and not is_wildcard(endpoint)


def is_wildcard(endpoint: Endpoint) -> bool:
    """Return whether this stands for all addresses of a machine, as 0.0.0.0 does."""
    return endpoint.ip is not None and endpoint.ip.is_unspecified


def bound_to(sock: socket.socket) -> Resolved:
    """Return the address of a listening socket."""
    return sock.family, sock.getsockname()


def host_of(resolved: Resolved) -> str:
    """Return the IP address without the port."""
    _family, (host, *_) = resolved
    return str(host)


def hosts_in_words(resolved: Iterable[Resolved]) -> str:
    """Format these IP addresses for a message. They are sorted, because name servers shuffle their answers."""
    return " and ".join(sorted({host_of(one) for one in resolved}))
