"""Watches the nodes' ports of the switch, so that the verdict does not depend on what a node says in its log.

A node's turn begins with its `Bound`, which names its epoch. It must forward nothing, in either direction, once another
node has sent a `Bound` with a higher epoch. There is one exception: a process that is paused between its check of the
handle and its send completes that one packet when it resumes.
"""

import socket
import struct
from collections import Counter

from raftstore.testing.namespace import Namespace

from ..protocol import Bound, Data, decode
from ..tun import POOL, SOURCE, address_in
from .network import NUMBERS, PORT

ETH_P_ALL = 0x0003
ETH_P_IP = 0x0800
SOL_PACKET = 263
PACKET_STATISTICS = 6
SO_RCVBUF_FORCE = 33
BUFFER_BYTES = 64 * 2**20  # If more is waiting, the kernel drops packets and the run fails.
PACKET_BYTES = 2_048
PROTOCOL = 9  # where an IPv4 header without options has the protocol, and the UDP header after it the source port
SOURCE_PORT = slice(20, 22)
UDP_PAYLOAD = slice(28, None)
PORTS = {f"{side}-{number}": node_id for node_id, number in NUMBERS.items() for side in ("outer", "inner")}


class RunFailed(Exception):  # noqa: N818 - says what happened
    """The VPN has failed the test, or the test has no verdict."""


class Turns:
    """Judges what the nodes send for one client, in the order in which the switch has received it."""

    def __init__(self) -> None:
        self.owner = ""
        self.forwarded: Counter[str] = Counter()
        self.late_packets = 0  # those that a pause has excused
        self._epoch = 0
        self._paused: set[str] = set()

    def note_bound(self, node_id: str, epoch: int) -> None:
        if epoch >= self._epoch:
            self.owner = node_id
            self._epoch = epoch

    def note_pause(self, node_id: str) -> None:
        self._paused.add(node_id)

    def note_forwarded(self, node_id: str) -> None:
        if node_id == self.owner:
            self.forwarded[node_id] += 1
        elif node_id in self._paused:
            self._paused.remove(node_id)
            self.late_packets += 1
        else:
            raise RunFailed(f"two nodes forwarded for one client: {node_id} did so after {self.owner} had taken over")


class Wiretap:
    def __init__(self, switch: Namespace) -> None:
        self.turns = Turns()
        self._socket = switch.inside(
            lambda: socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, socket.htons(ETH_P_ALL))
        )
        self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUF_FORCE, BUFFER_BYTES)

    def close(self) -> None:
        self._socket.close()

    def catch_up(self) -> None:
        """Judge all packets up to now. Raises RunFailed."""
        while True:
            try:
                packet, (port, protocol, direction, *_) = self._socket.recvfrom(PACKET_BYTES)
            except BlockingIOError:
                break
            if port in PORTS and protocol == ETH_P_IP and direction != socket.PACKET_OUTGOING:
                self._judge(PORTS[port], packet)
        _, dropped = struct.unpack("II", self._socket.getsockopt(SOL_PACKET, PACKET_STATISTICS, 8))
        if dropped:
            raise RunFailed(f"the wiretap has missed {dropped} packets, so there is no verdict")

    def _judge(self, node_id: str, packet: bytes) -> None:
        if address_in(packet, SOURCE) in POOL:
            self.turns.note_forwarded(node_id)
        elif packet[PROTOCOL] == socket.IPPROTO_UDP and int.from_bytes(packet[SOURCE_PORT]) == PORT:
            match decode(packet[UDP_PAYLOAD]):
                case Bound(epoch=epoch):
                    self.turns.note_bound(node_id, epoch)
                case Data():
                    self.turns.note_forwarded(node_id)
