"""Builds and parses the IPv4 and IPv6 packets that a probe sends through the tunnel.

A parser returns None for anything that it does not understand, and never raises. Fragments and IPv6 extension headers
are not supported, because the replies to a probe are small and simple.
"""

import struct
import zlib
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address

Address = IPv4Address | IPv6Address

_HOP_LIMIT = 64
_UDP = 17
_DONT_FRAGMENT = 0x4000
_FRAGMENT_BITS = 0x3FFF  # "more fragments" and the offset

# version and header length, total length, flags and offset, TTL, protocol, checksum, source, target
_IPV4_HEADER = struct.Struct("!B x H 2x H B B H 4s 4s")
# version, payload length, next header, hop limit, source, target
_IPV6_HEADER = struct.Struct("!B 3x H B B 16s 16s")
# type, code, checksum, and one word with the identifier and sequence number of an echo
_ICMP_HEADER = struct.Struct("!B B H I")
# source port, target port, length, checksum
_UDP_HEADER = struct.Struct("!4H")


@dataclass(frozen=True)
class _Icmp:
    """The ICMP numbers for one IP version."""

    protocol: int
    echo_request: int
    echo_reply: int
    errors: dict[int, str]  # by type
    details: dict[tuple[int, int], str]  # by type and code


_ICMP = {
    4: _Icmp(
        protocol=1,
        echo_request=8,
        echo_reply=0,
        errors={3: "destination unreachable", 11: "time exceeded", 12: "parameter problem"},
        details={
            (3, 0): "network unreachable",
            (3, 1): "host unreachable",
            (3, 3): "port unreachable",
            (3, 4): "fragmentation needed",
            (3, 9): "administratively prohibited",
            (3, 10): "administratively prohibited",
            (3, 13): "administratively prohibited",
        },
    ),
    6: _Icmp(
        protocol=58,
        echo_request=128,
        echo_reply=129,
        errors={1: "destination unreachable", 2: "packet too big", 3: "time exceeded", 4: "parameter problem"},
        details={
            (1, 0): "network unreachable",
            (1, 1): "administratively prohibited",
            (1, 3): "host unreachable",
            (1, 4): "port unreachable",
        },
    ),
}


@dataclass(frozen=True)
class EchoReply:
    """The reply to a ping."""

    source: Address
    token: bytes


@dataclass(frozen=True)
class IcmpError:
    """`source` reports that it could not deliver a packet for `target`."""

    source: Address
    target: Address
    reason: str  # such as "host unreachable"
    token: bytes  # The payload of that ping or datagram. It is truncated or empty if the error quotes too little.


@dataclass(frozen=True)
class _Packet:
    source: Address
    target: Address
    protocol: int
    length: int  # of the whole packet, according to its header
    body: bytes


def echo_request(source: Address, target: Address, token: bytes) -> bytes:
    """Return a ping whose reply will carry `token`.

    The identifier is derived from the token. A ping with a new token is therefore a new flow to connection tracking,
    and hits the current firewall and NAT rules.
    """
    icmp = _ICMP[source.version]
    identifier_and_sequence = zlib.crc32(token) or 1  # Linux computes a wrong checksum for an all-zero reply.
    unsummed = _ICMP_HEADER.pack(icmp.echo_request, 0, 0, identifier_and_sequence) + token
    checksum = _icmp_checksum(source, target, unsummed)
    header = _ICMP_HEADER.pack(icmp.echo_request, 0, checksum, identifier_and_sequence)
    return _ip_packet(source, target, icmp.protocol, header + token)


def datagram(source: Address, target: Address, source_port: int, target_port: int, payload: bytes) -> bytes:
    """Return a UDP packet."""
    length = _UDP_HEADER.size + len(payload)
    unsummed = _UDP_HEADER.pack(source_port, target_port, length, 0) + payload
    checksum = _checksum(_pseudo_header(source, target, _UDP, length) + unsummed)
    header = _UDP_HEADER.pack(source_port, target_port, length, checksum or 0xFFFF)  # 0 would mean "no checksum".
    return _ip_packet(source, target, _UDP, header + payload)


def read_echo_reply(packet: bytes) -> EchoReply | None:
    """Parse an echo reply, or return None if the packet is not one."""
    read = _read_icmp(packet)
    if read is None or read.body[0] != _ICMP[read.source.version].echo_reply:
        return None
    return EchoReply(read.source, read.body[_ICMP_HEADER.size :])


def read_icmp_error(packet: bytes) -> IcmpError | None:
    """Parse an ICMP error, or return None if the packet is not one."""
    read = _read_icmp(packet)
    if read is None:
        return None
    icmp = _ICMP[read.source.version]
    kind, code, _, _ = _ICMP_HEADER.unpack_from(read.body)
    quoted = _read_ip(read.body[_ICMP_HEADER.size :])
    if kind not in icmp.errors or quoted is None:
        return None
    reason = icmp.details.get((kind, code), icmp.errors[kind])
    token = quoted.body[_ICMP_HEADER.size :]  # The UDP header has the same size.
    return IcmpError(read.source, quoted.target, reason, token)


def without_padding(padded: bytes) -> bytes | None:
    """Trim a packet to the length in its header. Return None if it is not a complete IP packet."""
    read = _read_ip(padded)
    if read is None or read.length > len(padded):
        return None
    return padded[: read.length]


def _ip_packet(source: Address, target: Address, protocol: int, body: bytes) -> bytes:
    if source.version != target.version:
        raise ValueError(f"{source} cannot send to {target}, which has a different IP version")
    if source.version == 6:
        return _IPV6_HEADER.pack(0x60, len(body), protocol, _HOP_LIMIT, source.packed, target.packed) + body
    start = (0x45, _IPV4_HEADER.size + len(body), _DONT_FRAGMENT, _HOP_LIMIT, protocol)
    checksum = _checksum(_IPV4_HEADER.pack(*start, 0, source.packed, target.packed))
    return _IPV4_HEADER.pack(*start, checksum, source.packed, target.packed) + body


def _read_ip(packet: bytes) -> _Packet | None:
    """Parse a packet that may be truncated, like the one quoted in an ICMP error."""
    version = packet[0] >> 4 if packet else None
    if version == 4 and len(packet) >= _IPV4_HEADER.size:
        first, length, fragment, _, protocol, _, source, target = _IPV4_HEADER.unpack_from(packet)
        header_length = 4 * (first & 0x0F)
        if fragment & _FRAGMENT_BITS or not _IPV4_HEADER.size <= header_length <= length:
            return None
        return _Packet(IPv4Address(source), IPv4Address(target), protocol, length, packet[header_length:length])
    if version == 6 and len(packet) >= _IPV6_HEADER.size:
        _, body_length, protocol, _, source, target = _IPV6_HEADER.unpack_from(packet)
        length = _IPV6_HEADER.size + body_length
        return _Packet(IPv6Address(source), IPv6Address(target), protocol, length, packet[_IPV6_HEADER.size : length])
    return None


def _read_icmp(packet: bytes) -> _Packet | None:
    """Parse a complete ICMP message with a valid checksum."""
    read = _read_ip(packet)
    if read is None or read.length > len(packet):
        return None
    if read.protocol != _ICMP[read.source.version].protocol or len(read.body) < _ICMP_HEADER.size:
        return None
    return read if _icmp_checksum(read.source, read.target, read.body) == 0 else None


def _icmp_checksum(source: Address, target: Address, message: bytes) -> int:
    if source.version == 4:
        return _checksum(message)
    return _checksum(_pseudo_header(source, target, _ICMP[6].protocol, len(message)) + message)


def _pseudo_header(source: Address, target: Address, protocol: int, length: int) -> bytes:
    """Return the pseudo-header for a checksum. IPv6 orders these fields differently, but the sum is the same."""
    return source.packed + target.packed + struct.pack("!HH", protocol, length)


def _checksum(data: bytes) -> int:
    """Return the Internet checksum of RFC 1071. It is 0 for data that includes its correct checksum."""
    even = data + bytes(len(data) % 2)
    total: int = sum(struct.unpack(f"!{len(even) // 2}H", even))
    while total > 0xFFFF:
        total = (total & 0xFFFF) + (total >> 16)
    return 0xFFFF - total
