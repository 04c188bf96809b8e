"""Captures the replies to a gateway's probes before its own network stack can drop them.

An ordinary socket is not enough. The firewall may drop a datagram from the client range, and the kernel drops a reply
from the virtual IP, because this machine has that address too. Neither says anything about the other gateway. A socket
filter keeps all other packets away from this process.

The tap also sees the datagrams of other probers come out of this gateway's tunnel, before the firewall can drop them.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterable, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from raftstore.system.classic_bpf import Bytes, Rule, compile_rules, filter_socket
from raftstore.wireguard.kernel.probe_peer import LAYOUTS, MAGIC, IpLayout
from raftstore.wireguard.probe.notice import Address

PACKET_BYTES_MAX = 512  # No reply to a probe is longer.
READS_MAX = 32  # After this many, the event loop gets a turn.

_ALL_PROTOCOLS = socket.htons(3)
_SOL_PACKET = 263
_PACKET_IGNORE_OUTGOING = 23
_UDP_HEADER_BYTES = 8


class Transit(NamedTuple):
    """A prober's datagram that has come out of the tunnel, and that this gateway should forward."""

    source: Address
    destination: Address
    token: bytes


class Tap:
    """Passes the payload of each reply to all `listeners`. Use it from the event loop."""

    def __init__(self, port: int, tunnel: str, on_transit: Callable[[Transit], object]) -> None:
        self.listeners: set[Callable[[bytes], None]] = set()
        self._port = port
        self._tunnel = tunnel
        self._on_transit = on_transit
        self._senders: frozenset[Address] = frozenset()
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, _ALL_PROTOCOLS)
        with contextlib.ExitStack() as opened:
            opened.enter_context(self._socket)
            self._socket.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
            self._set_filter()
            opened.pop_all()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket, self._read)

    def expect(self, senders: Iterable[Address]) -> None:
        """Capture WireGuard's packets from these addresses."""
        if (senders := frozenset(senders)) != self._senders:
            self._senders = senders
            self._set_filter()

    def _set_filter(self) -> None:
        filter_socket(self._socket, compile_rules(self._rules(), otherwise=0))

    def _rules(self) -> Iterator[Rule]:
        for layout in LAYOUTS.values():
            yield Rule(layout.is_probe_datagram(self._port), PACKET_BYTES_MAX)
        for sender in self._senders:
            layout = LAYOUTS[sender.version]
            is_from = [Bytes(layout.source, sender.packed), Bytes(layout.body, self._port.to_bytes(2))]
            yield Rule([*is_from, *layout.carries(socket.IPPROTO_UDP)], PACKET_BYTES_MAX)

    def _read(self) -> None:
        for _ in range(READS_MAX):
            try:
                packet, (device, *_) = self._socket.recvfrom(PACKET_BYTES_MAX)
            except OSError:  # The socket is empty.
                return
            if (layout := LAYOUTS.get(int.from_bytes(packet[:1]) >> 4)) is None:  # queued before the filter was set
                continue
            header = layout.body
            length = int.from_bytes(packet[header + 4 : header + 6])  # Ethernet pads a short packet.
            payload = packet[header + _UDP_HEADER_BYTES : header + length]
            if device == self._tunnel and payload.startswith(MAGIC):
                self._on_transit(Transit(*_ends(packet, layout), payload.removeprefix(MAGIC)))
            else:
                for listener in list(self.listeners):
                    listener(payload)

    def close(self) -> None:
        """Stop capturing."""
        self._loop.remove_reader(self._socket)
        self._socket.close()


def _ends(packet: bytes, layout: IpLayout) -> tuple[Address, Address]:
    """Return the source and the destination, which are the last header fields in both IP versions."""
    return ip_address(packet[layout.source : layout.destination]), ip_address(packet[layout.destination : layout.body])
