"""A TUN device, through which the kernel and this program pass IP packets to each other. It needs root."""

import asyncio
import fcntl
import os
import struct
import subprocess
from collections.abc import Callable
from contextlib import suppress
from ipaddress import IPv4Address

from .keys import GATEWAY

MTU = 1_350  # leaves room for our own headers within 1,500 bytes
TUNSETIFF = 0x400454CA
IFF_TUN = 0x0001
IFF_NO_PI = 0x1000
SOURCE = slice(12, 16)  # where an IPv4 header has its addresses
DESTINATION = slice(16, 20)


def is_ipv4(packet: bytes) -> bool:
    return len(packet) >= DESTINATION.stop and packet[0] >> 4 == 4


class Tun:
    """The device exists until the process ends."""

    def __init__(self, name: str, address: IPv4Address) -> None:
        try:
            self._descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
            fcntl.ioctl(self._descriptor, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
            subprocess.run(["ip", "address", "add", f"{address}/{GATEWAY.network.prefixlen}", "dev", name], check=True)
            subprocess.run(["ip", "link", "set", name, "mtu", str(MTU), "up"], check=True)
        except (OSError, subprocess.CalledProcessError) as problem:
            raise OSError(f"cannot create the TUN device {name}, which needs root and `ip`: {problem}") from None

    def on_packet(self, callback: Callable[[bytes], None]) -> None:
        """Call `callback(packet)` for each packet that the kernel routes into the device."""
        asyncio.get_running_loop().add_reader(self._descriptor, lambda: callback(os.read(self._descriptor, MTU)))

    def write(self, packet: bytes) -> None:
        with suppress(OSError):  # The kernel drops anything that is not an IP packet, as a router would.
            os.write(self._descriptor, packet)
