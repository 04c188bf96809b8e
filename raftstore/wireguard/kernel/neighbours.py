"""ARP and NDP, by which hosts learn the MAC address that belongs to an IP address: packets, and the kernel's part."""

from __future__ import annotations

import socket
import struct
from ipaddress import ip_address

from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.state import Address

ARP = 0x0806
ARP_LAYOUT = "!HHBBH6s4s6s4s"
ASKS = 1
ANSWERS = 2
BROADCAST = b"\xff" * 6
SOLICITED = 0x40000000
OVERRIDE = 0x20000000

_ICMP6_FILTER = 1
_SOLICITATION = 135
_ADVERTISEMENT = 136
_STRICT_ARP_IGNORE = (1, 2, 8)  # With other values, a card answers for the addresses of other devices.


def restore_strict_arp() -> list[str]:
    """Let each card answer ARP, and ask, only in the name of its own addresses. Returns what had to be changed.

    NDP does that anyway. The settings of `all` also cover a card that appears when this process is dead. The kernel
    takes the greater of that value and the card's own, so a greater one that is less strict must go.
    """
    changed = kernel.ensure_setting("ipv4/conf/all/arp_ignore", 1, or_one_of=_STRICT_ARP_IGNORE)
    for name in kernel.settings_like("ipv4/conf/*/arp_ignore"):
        if kernel.setting(name) not in (None, 0, *_STRICT_ARP_IGNORE):
            changed += kernel.ensure_setting(name, 1)
    return changed + kernel.ensure_setting("ipv4/conf/all/arp_announce", 2)


def arp(operation: int, mac: bytes, address: bytes, target_mac: bytes, target: bytes) -> bytes:
    """Return an ARP packet that says that `mac` and `address` belong together."""
    return struct.pack(ARP_LAYOUT, 1, 0x0800, 6, 4, operation, mac, address, target_mac, target)


def ndp_socket(device: str, asked: Address | None = None) -> socket.socket:
    """Return a socket for NDP messages. It receives only what asks for the address `asked`."""
    made = socket.socket(socket.AF_INET6, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMPV6)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
    for option in (socket.IPV6_UNICAST_HOPS, socket.IPV6_MULTICAST_HOPS):
        made.setsockopt(socket.IPPROTO_IPV6, option, 255)  # Hosts ignore NDP messages that came through a router.
    refused = (1 << 256) - 1 - ((1 << _SOLICITATION) if asked else 0)
    words = struct.pack("8I", *(refused >> 32 * i & 0xFFFFFFFF for i in range(8)))
    made.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, words)
    if asked:
        group = ip_address("ff02::1:ff00:0").packed[:13] + asked.packed[13:]
        membership = group + struct.pack("I", socket.if_nametoindex(device))
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)
    return made


def advertisement(address: Address, mac: bytes, flags: int) -> bytes:
    """Return a neighbour advertisement. The kernel adds the checksum."""
    return struct.pack("!BBHI16sBB6s", _ADVERTISEMENT, 0, 0, flags, address.packed, 2, 1, mac)
