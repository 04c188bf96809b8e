"""The virtual IP, to which clients send. All gateways take its packets, and the modes differ in who answers for it."""

from __future__ import annotations

import contextlib
import socket
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable
from ipaddress import ip_address

from raftstore.system import error_texts
from raftstore.system.programs import HARDWARE_ADDRESS, ask_device, run
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.neighbours import (
    ANSWERS,
    ARP,
    ARP_LAYOUT,
    ASKS,
    BROADCAST,
    OVERRIDE,
    SOLICITED,
    advertisement,
    arp,
    ndp_socket,
    restore_strict_arp,
)


class VirtualIp:
    """The virtual IP as an address of `lo`, for which nobody answers ARP or NDP. Call `restore` to set it up."""

    def __init__(self, outer: str, address: str) -> None:
        self._outer = outer
        self._address = ip_address(address)
        self._is_set = False
        self.readers: dict[socket.socket, Callable[[], None]] = {}  # what to call when a socket has something to read

    def restore(self) -> list[str]:
        """Make sure that the machine takes packets for the address, and return what had to be changed."""
        changed = restore_strict_arp() if self._address.version == 4 else []
        if self._address not in (address.ip for address in kernel.links()["lo"].addresses):
            # Without "nodad", an IPv6 address can be no source of a route until the kernel has looked for duplicates.
            flags = ["nodad"] if self._address.version == 6 else []
            # The metric tells it from an address that an operator has added.
            words = (str(self._address), "dev", "lo", "metric", str(kernel.MARK), *flags)
            run("ip", "address", "add", *words, ignore=error_texts.ADDRESS_EXISTS)
            changed.append(f"the virtual IP {self._address}")
        self._is_set = True
        return changed


class AnsweredIp(VirtualIp, ABC):
    """A virtual IP for which this process answers ARP or NDP on the device `outer`. A dead one answers nobody."""

    def __init__(self, outer: str, address: str) -> None:
        super().__init__(outer, address)
        if self._address.version == 6:
            self.socket = ndp_socket(outer, self._address)
        else:
            self.socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self.socket.bind((outer, ARP))
        self.readers[self.socket] = self.answer

    @abstractmethod
    def _mac_to_tell(self) -> bytes | None:
        """Return the MAC address to which hosts should send now, or None to tell them nothing."""

    def answer(self) -> None:
        """Answer one question for the address. Call this whenever `socket` has something to read."""
        with contextlib.suppress(OSError):  # The device is down, or busy. Whoever asks will ask again.
            question, sender = self.socket.recvfrom(2048)
            if self._address.version == 4 and len(question) >= 28:
                *_, operation, mac, address, _, wanted = struct.unpack(ARP_LAYOUT, question[:28])
                if operation == ASKS and wanted == self._address.packed and (told := self._mac_to_tell()):
                    self.socket.sendto(arp(ANSWERS, told, wanted, mac, address), (self._outer, ARP, 0, 0, mac))
            elif self._address.version == 6:
                is_asked = question[8:24] == self._address.packed and sender[0] != "::"
                if is_asked and (told := self._mac_to_tell()):
                    self.socket.sendto(advertisement(self._address, told, SOLICITED | OVERRIDE), sender)


class SharedIp(AnsweredIp):
    """The virtual IP of the mode `shared`.

    Each gateway answers for it with the same multicast MAC address, to which all their network cards listen. So each
    gateway hears all packets, and WireGuard completes a handshake only with its own peers.

    Some routers refuse such an answer, because RFC 1812 tells them to. They need a fixed entry with this MAC address,
    which depends only on the virtual IP itself.
    """

    def __init__(self, outer: str, address: str) -> None:
        super().__init__(outer, address)
        self._mac = multicast_mac(self._address)

    def _mac_to_tell(self) -> bytes | None:
        return self._mac if self._is_set else None  # Before the bootstrap the address may be that of the old server.

    def restore(self) -> list[str]:
        """Also let the network card listen to the multicast address."""
        changed = super().restore()
        if self._outer not in listeners(self._mac):
            # A driver without a multicast filter, such as Xen's, calls this invalid. It passes everything on anyway.
            mac = self._mac.hex(":")
            run("ip", "maddress", "add", mac, "dev", self._outer, ignore=error_texts.MAC_ADDRESS_NOT_ADDED)
            changed += [f"the multicast address {mac}"] if self._outer in listeners(self._mac) else []
        return changed


def multicast_mac(address: kernel.Address) -> bytes:
    """Return the MAC address that belongs to the virtual IP in the mode `shared`."""
    # Microsoft's load balancing uses 03:bf as well. Switches flood it, while they may filter the multicast of IP.
    return b"\x03\xbf" + address.packed[-4:]


def listeners(mac: bytes) -> list[str]:
    """Return the cards that were told to listen to this multicast address. A bond's ports only follow their bond."""
    entries = [line.split() for line in (kernel.TABLES / "dev_mcast").read_text(errors="replace").splitlines()]
    return [card for _, card, _, is_told, address in entries if address == mac.hex() and is_told != "0"]


def marked_addresses() -> list[str]:
    """Return the virtual IPs that gateways have set on this machine."""
    entries = [entry for link in kernel.ip_json("address", "show", "dev", "lo") for entry in link["addr_info"]]
    return [entry["local"] for entry in entries if entry.get("metric") == kernel.MARK]


class FloatingIp(AnsweredIp):
    """The virtual IP of the mode `floating`. Only while `is_held()` is true, this tells the card's own MAC address."""

    def __init__(self, outer: str, address: str, is_held: Callable[[], bool]) -> None:
        super().__init__(outer, address)
        self._is_held = is_held

    def _mac_to_tell(self) -> bytes | None:
        return ask_device(self._outer, HARDWARE_ADDRESS)[2:8] if self._is_held() else None

    def tell_all(self) -> None:
        """Send a gratuitous ARP or its twin of NDP, so that all hosts of the LAN forget the former holder."""
        with contextlib.suppress(OSError):  # The device may be down. `has_link` tells.
            if (mac := self._mac_to_tell()) is None:
                return
            if self._address.version == 4:
                question = arp(ASKS, mac, self._address.packed, BROADCAST, self._address.packed)
                self.socket.sendto(question, (self._outer, ARP, 0, 0, BROADCAST))
            else:
                self.socket.sendto(advertisement(self._address, mac, OVERRIDE), ("ff02::1", 0))
