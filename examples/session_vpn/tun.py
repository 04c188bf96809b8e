"""The addresses inside the tunnel, and a TUN device, through which the kernel and this program pass IP packets."""

import asyncio
import fcntl
import os
import socket
import struct
import subprocess
import zlib
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Interface

GATEWAY = IPv4Interface("10.9.0.1/24")  # the address of each node inside the tunnel
POOL = [str(address) for address in GATEWAY.network.hosts() if address != GATEWAY.ip]  # those of the clients
MTU = 1_350  # leaves room for our own headers within 1,500 bytes
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
SOURCE = slice(12, 16)  # where an IPv4 header has its addresses
DESTINATION = slice(16, 20)


def pool_for(user: str) -> list[str]:
    """Return the pool in the order in which this user tries it. Users start at different places, so few collide."""
    first = zlib.crc32(user.encode()) % len(POOL)
    return POOL[first:] + POOL[:first]


def address_in(packet: bytes, where: slice) -> str:
    """Return the packet's SOURCE or DESTINATION, or "" if it is not IPv4."""
    is_ipv4 = len(packet) >= DESTINATION.stop and packet[0] >> 4 == 4
    return socket.inet_ntoa(packet[where]) if is_ipv4 else ""


class Tun:
    """The device needs root, and exists until the process ends."""

    def __init__(self, name: str) -> None:
        self._name = name
        try:
            self._descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(self._descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
            subprocess.run(["ip", "link", "set", name, "mtu", str(MTU), "up"], check=True)
        except (OSError, subprocess.CalledProcessError) as problem:
            raise OSError(f"cannot create the TUN device {name}, which needs root and `ip`: {problem}") from None

    def add_address(self, address: str) -> None:
        interface = f"{address}/{GATEWAY.network.prefixlen}"
        subprocess.run(["ip", "address", "add", interface, "dev", self._name], check=True)

    def on_packet(self, callback: Callable[[bytes], None]) -> None:
        """Call `callback(packet)` for each packet that the kernel routes into the device."""
        asyncio.get_running_loop().add_reader(self._descriptor, lambda: callback(os.read(self._descriptor, MTU)))

    def write(self, packet: bytes) -> None:
        with suppress(OSError):  # The kernel drops anything that is not an IP packet, as a router would.
            os.write(self._descriptor, packet)
