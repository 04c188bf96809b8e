"""ARP on the inner network, which draws a client's return traffic to this node. It needs root.

This process speaks ARP itself. The kernel's proxy ARP would keep answering while the process is paused, and so take the
traffic away from the next owner.
"""

import asyncio
import socket
import struct
from collections.abc import Callable
from contextlib import suppress

ETH_P_ARP = 0x0806
BROADCAST = b"\xff" * 6
IPV4_OVER_ETHERNET = bytes.fromhex("0001 0800 06 04")
REQUEST, REPLY = 1, 2
PACKET = struct.Struct("!6sH6s4s6s4s")  # the kind, the operation, and the MAC and IP addresses of sender and target


class Arp:
    """Speaks for addresses that are on no device of this machine."""

    def __init__(self, device: str) -> None:
        try:
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._socket.bind((device, ETH_P_ARP))
        except OSError as problem:
            raise OSError(f"cannot answer ARP on {device}, which needs root and that device: {problem}") from None
        self._device = device
        self._mac: bytes = self._socket.getsockname()[4]

    def answer_for(self, is_here: Callable[[str], bool]) -> None:
        """Answer each request for an address if `is_here(address)` at that moment."""
        asyncio.get_running_loop().add_reader(self._socket, self._answer, is_here)

    def announce(self, address: str) -> None:
        """Send a gratuitous ARP, so that hosts forget the previous owner's MAC address."""
        packed = socket.inet_aton(address)
        self._send(REQUEST, packed, BROADCAST, packed)

    def _answer(self, is_here: Callable[[str], bool]) -> None:
        with suppress(OSError, struct.error):  # The device has gone down, or the packet is too short.
            kind, operation, mac, sender, _, target = PACKET.unpack(self._socket.recv(PACKET.size))
            is_question = (kind, operation) == (IPV4_OVER_ETHERNET, REQUEST) and sender != target
            if is_question and is_here(socket.inet_ntoa(target)):
                self._send(REPLY, target, mac, sender)

    def _send(self, operation: int, address: bytes, to_mac: bytes, to_address: bytes) -> None:
        packet = PACKET.pack(IPV4_OVER_ETHERNET, operation, self._mac, address, to_mac, to_address)
        with suppress(OSError):  # Requests and announcements are both repeated.
            self._socket.sendto(packet, (self._device, ETH_P_ARP, 0, 0, to_mac))
