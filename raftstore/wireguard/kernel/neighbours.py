"""ARP and NDP, which resolve IP addresses to MAC addresses: the packet formats, and the related sysctls."""

import contextlib
import socket
import struct
from ipaddress import ip_address
from typing import Any, NamedTuple

from raftstore.system.programs import HARDWARE_ADDRESS, ask_device
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.state import Address

ARP = 0x0806
ARP_LAYOUT = "!HHBBH6s4s6s4s"
ASKS = 1
ANSWERS = 2
BROADCAST = b"\xff" * 6
SOLICITED = 0x40000000
OVERRIDE = 0x20000000
MAC_CHANGE_POLLS = 3

_ICMP6_FILTER = 1
_SOLICITATION = 135
_ADVERTISEMENT = 136
_SOURCE_MAC_OPTION = 1
_TARGET_MAC_OPTION = 2
_NDP_LAYOUT = "!BBHI16sBB6s"  # with one option, which holds a MAC address
_NDP_HEADER_BYTES = 24
_UNSPECIFIED = bytes(4)  # the sender address of an ARP probe, which hosts do not cache
# A request that gateways should not answer has this in a field that all hosts must ignore: the target MAC address in
# ARP, or the reserved field in NDP.
_NOT_FOR_GATEWAYS = kernel.MARK
_STRICT_ARP_IGNORE = (1, 2, 8)  # With other values, an interface answers for the addresses of other interfaces.


def restore_strict_arp() -> list[str]:
    """Make each interface use only its own addresses in ARP replies and requests. Returns what was changed.

    NDP already behaves this way. The `all` settings also cover an interface that appears while this process is dead.
    The kernel uses the maximum of that value and the interface's own, so a higher but less strict value must be
    replaced.
    """
    return [changed for name, value in strict_arp_settings().items() for changed in kernel.ensure_setting(name, value)]


def strict_arp_settings() -> dict[str, int]:
    """Return the sysctls that `restore_strict_arp` would set now. Those with another strict value are omitted."""
    of_all = "ipv4/conf/all/arp_ignore"
    lax = [] if kernel.setting(of_all) in _STRICT_ARP_IGNORE else [of_all]
    of_interfaces = kernel.settings_like("ipv4/conf/*/arp_ignore")
    lax += [name for name in of_interfaces if kernel.setting(name) not in (None, 0, *_STRICT_ARP_IGNORE)]
    return dict.fromkeys(lax, 1) | {"ipv4/conf/all/arp_announce": 2}


def mac_of(device: str) -> bytes:
    """Return the current MAC address of a device. Raises OSError if there is no such device."""
    return ask_device(device, HARDWARE_ADDRESS)[2:8]


def multicast_mac(address: Address) -> bytes:
    """Return the MAC address of the virtual IP in `shared` mode."""
    # Microsoft NLB uses 03:bf too. Switches flood it, whereas they may filter IP multicast addresses.
    return b"\x03\xbf" + address.packed[-4:]


def arp(operation: int, mac: bytes, address: bytes, target_mac: bytes, target: bytes) -> bytes:
    """Return an ARP packet that maps `address` to `mac`."""
    return struct.pack(ARP_LAYOUT, 1, 0x0800, 6, 4, operation, mac, address, target_mac, target)


def ndp_socket(device: str, asked: Address | None = None) -> socket.socket:
    """Return a socket for NDP messages. It is send-only, unless `asked` gives an address to listen for."""
    made = socket.socket(socket.AF_INET6, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMPV6)
    made.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
    for option in (socket.IPV6_UNICAST_HOPS, socket.IPV6_MULTICAST_HOPS):
        made.setsockopt(socket.IPPROTO_IPV6, option, 255)  # Hosts ignore NDP messages that came through a router.
    refused = (1 << 256) - 1 - ((1 << _SOLICITATION | 1 << _ADVERTISEMENT) if asked else 0)
    words = struct.pack("8I", *(refused >> 32 * i & 0xFFFFFFFF for i in range(8)))
    made.setsockopt(socket.IPPROTO_ICMPV6, _ICMP6_FILTER, words)
    if asked:
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_LOOP, 0)
        membership = _solicited_group(asked).packed + struct.pack("I", socket.if_nametoindex(device))
        made.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, membership)
    return made


def _solicited_group(address: Address) -> Address:
    return ip_address(ip_address("ff02::1:ff00:0").packed[:13] + address.packed[13:])


def advertisement(address: Address, mac: bytes, flags: int) -> bytes:
    """Return a neighbour advertisement. The kernel adds the checksum."""
    return struct.pack(_NDP_LAYOUT, _ADVERTISEMENT, 0, 0, flags, address.packed, _TARGET_MAC_OPTION, 1, mac)


class MacWatch:
    """Detects that a device's MAC address has changed, as happens to bonds and bridges when their ports change."""

    def __init__(self, device: str) -> None:
        self._device = device
        self._mac: bytes | None = None
        self._polls_left = 0
        self.has_just_changed()

    def has_just_changed(self) -> bool:
        """Poll, and return true for `MAC_CHANGE_POLLS` polls after a change, because an announcement may get lost."""
        if not kernel.has_link(self._device):
            return False  # Many NICs change their address only while down, when an announcement would be lost.
        with contextlib.suppress(OSError):  # The device was just removed.
            previous, self._mac = self._mac, mac_of(self._device)
            self._polls_left = MAC_CHANGE_POLLS if previous not in (None, self._mac) else max(0, self._polls_left - 1)
        return self._polls_left > 0


class NeighbourMessage(NamedTuple):
    """What an ARP or NDP packet says about one address."""

    asker: Any = None  # the host waiting for a gateway's reply, in the form that `AddressSocket.answer` takes
    claimed_by: bytes | None = None  # the MAC address that claims the address
    is_answer_to_us: bool = False  # whether that claim is a reply to `AddressSocket.ask`


class AddressSocket:
    """Speaks ARP or NDP for one address on one device. Methods never block, and raise OSError if the device is down."""

    def __init__(self, device: str, address: Address) -> None:
        self._device = device
        self._address = address
        if address.version == 6:
            self.socket = ndp_socket(device, address)
        else:
            self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self.socket.bind((device, ARP))

    def close(self) -> None:
        """Close the socket."""
        self.socket.close()

    def receive(self) -> NeighbourMessage:
        """Read one packet. A packet about another address gives an empty message."""
        packet, sender = self.socket.recvfrom(2048)
        return self._read_arp(packet) if self._address.version == 4 else self._read_ndp(packet, sender)

    def _read_arp(self, packet: bytes) -> NeighbourMessage:
        if len(packet) < struct.calcsize(ARP_LAYOUT):
            return NeighbourMessage()
        *_, operation, mac, source, target_mac, target = struct.unpack_from(ARP_LAYOUT, packet)
        is_asked = operation == ASKS and target == self._address.packed
        is_for_gateways = target_mac != _NOT_FOR_GATEWAYS.to_bytes(6)
        return NeighbourMessage(
            asker=(mac, source) if is_asked and is_for_gateways else None,
            claimed_by=mac if source == self._address.packed else None,
            is_answer_to_us=operation == ANSWERS and target == _UNSPECIFIED,
        )

    def _read_ndp(self, packet: bytes, sender: Any) -> NeighbourMessage:
        if packet[8:_NDP_HEADER_BYTES] != self._address.packed:
            return NeighbourMessage()
        flags = int.from_bytes(packet[4:8])
        if packet[0] == _ADVERTISEMENT:
            return NeighbourMessage(
                claimed_by=_target_mac(packet[_NDP_HEADER_BYTES:]), is_answer_to_us=bool(flags & SOLICITED)
            )
        return NeighbourMessage(asker=sender if sender[0] != "::" and flags != _NOT_FOR_GATEWAYS else None)

    def answer(self, asker: Any, mac: bytes) -> None:
        """Reply to the `asker` of a message that the address is at this MAC address."""
        if self._address.version == 4:
            asker_mac, asker_address = asker
            self._send_arp(arp(ANSWERS, mac, self._address.packed, asker_mac, asker_address), asker_mac)
        else:
            self.socket.sendto(advertisement(self._address, mac, SOLICITED | OVERRIDE), asker)

    def announce(self, mac: bytes) -> None:
        """Announce the address to all hosts, with a gratuitous ARP or an unsolicited neighbour advertisement."""
        if self._address.version == 4:
            self._send_arp(arp(ASKS, mac, self._address.packed, BROADCAST, self._address.packed), BROADCAST)
        else:
            self.socket.sendto(advertisement(self._address, mac, OVERRIDE), ("ff02::1", 0))

    def ask(self, *, spare_gateways: bool = False, source: bytes = _UNSPECIFIED) -> None:
        """Ask all hosts who has the address. This claims no address except the `source` of an ARP request."""
        mac = mac_of(self._device)
        mark = _NOT_FOR_GATEWAYS if spare_gateways else 0
        if self._address.version == 4:
            self._send_arp(arp(ASKS, mac, source, mark.to_bytes(6), self._address.packed), BROADCAST)
        else:
            packet = struct.pack(
                _NDP_LAYOUT, _SOLICITATION, 0, 0, mark, self._address.packed, _SOURCE_MAC_OPTION, 1, mac
            )
            self.socket.sendto(packet, (str(_solicited_group(self._address)), 0))

    def _send_arp(self, packet: bytes, mac: bytes) -> None:
        self.socket.sendto(packet, (self._device, ARP, 0, 0, mac))


def _target_mac(options: bytes) -> bytes | None:
    """Return the target's MAC address from NDP options, or None.

    Each NDP option starts with its type and its length in units of eight bytes.
    """
    while len(options) >= 8 and options[1]:
        if options[0] == _TARGET_MAC_OPTION:
            return options[2:8]
        options = options[8 * options[1] :]
    return None
