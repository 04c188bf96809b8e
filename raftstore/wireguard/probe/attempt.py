"""One probe attempt against one address of another gateway: a handshake, then one packet per remaining check.

Each attempt is a new flow, both outside and inside the tunnel. Otherwise connection tracking would keep passing the
probe after a firewall has been closed to new clients. The outer ports are those that a warm standby lets through.
"""

import asyncio
import contextlib
import errno
import secrets
import socket
from collections.abc import Callable, Mapping
from itertools import count, islice
from typing import NamedTuple

from raftstore.wireguard.kernel.probe_passage import PROBE_PORTS
from raftstore.wireguard.kernel.probe_peer import MAGIC, TOKEN_BYTES
from raftstore.wireguard.probe import packets
from raftstore.wireguard.probe.control import control_token
from raftstore.wireguard.probe.notice import Address, ProbeCheck
from raftstore.wireguard.probe.protocol import CookieReceived, Established, Initiator, PacketReceived
from raftstore.wireguard.probe.streaks import AttemptOutcome
from raftstore.wireguard.probe.tap import Tap

REPEAT_AFTER_S = 0.3  # Unanswered packets are resent after this long.
REPEATS = 3
HANDSHAKE_REPEAT = 2  # The initiation is resent only on this retry, because that aborts the previous handshake.
COOKIES_MAX = 2
PORTS_TRIED_MAX = 16  # If this many consecutive probe ports are in use, the attempt proves nothing.

_SOURCE_PORTS = range(32_768, 49_152)  # for the datagram
_turns = count(secrets.randbelow(len(PROBE_PORTS)))


class Plan(NamedTuple):
    """What an attempt tries."""

    handshake: ProbeCheck
    source: Address  # an address on `outer`
    target: Address
    probe_packets: Mapping[
        ProbeCheck, tuple[Address, Address]
    ]  # the source and destination of each packet inside the tunnel


class Attempt:
    """One attempt, which `run` carries out. `now_ns` returns the cluster time."""

    def __init__(self, plan: Plan, port: int, initiator: Initiator, now_ns: Callable[[], int]) -> None:
        self._plan = plan
        self._port = port
        self._initiator = initiator
        self._now_ns = now_ns
        self._waiting = {secrets.token_bytes(TOKEN_BYTES): check for check in plan.probe_packets}
        self._passed: set[ProbeCheck] = set()
        self._controlled: set[ProbeCheck] = set()
        self._cookies = 0
        self._is_complete = asyncio.Event()
        self._socket: socket.socket

    async def run(self, device: str, tap: Tap) -> AttemptOutcome:
        """Return which checks passed. Raises OSError if this machine cannot send, which proves nothing.

        The socket is bound to the device, so that a packet for the virtual IP leaves the machine.
        """
        family = socket.AF_INET if self._plan.source.version == 4 else socket.AF_INET6
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as self._socket:
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, device.encode())
            self._bind()
            self._socket.sendto(self._initiator.initiation(self._now_ns()), (str(self._plan.target), self._port))
            tap.listeners.add(self._receive)
            try:
                await self._wait_and_repeat()
            finally:
                tap.listeners.remove(self._receive)
            if self._passed:  # If nothing followed its reply, WireGuard would initiate a handshake itself.
                self._send(self._initiator.seal(b""))
        return AttemptOutcome(self._passed, self._controlled)

    def _bind(self) -> None:
        for turn in islice(_turns, PORTS_TRIED_MAX):
            try:
                return self._socket.bind((str(self._plan.source), PROBE_PORTS[turn % len(PROBE_PORTS)]))
            except OSError as problem:
                if problem.errno != errno.EADDRINUSE:
                    raise
        raise OSError(errno.EADDRINUSE, f"the UDP ports from {PROBE_PORTS[0]} to {PROBE_PORTS[-1]} are in use")

    async def _wait_and_repeat(self) -> None:
        for repeat in range(REPEATS + 1):
            if repeat and self._passed:
                self._send_probe_packets()
            elif repeat == HANDSHAKE_REPEAT:
                self._send(self._initiator.initiation(self._now_ns()))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REPEAT_AFTER_S):
                    await self._is_complete.wait()
                return

    def _receive(self, payload: bytes) -> None:
        if payload.startswith(MAGIC):
            self._note(payload.removeprefix(MAGIC))
            return
        match self._initiator.receive(payload, self._now_ns()):
            case Established():
                self._passed.add(self._plan.handshake)
                self._send_probe_packets()
                self._end_if_complete()  # The plan may have no check but the handshake.
            case CookieReceived() if self._cookies < COOKIES_MAX:
                self._cookies += 1
                self._send(self._initiator.initiation(self._now_ns()))
            case PacketReceived(packet) if reply := packets.read_echo_reply(packet):
                self._note(reply.token)

    def _note(self, token: bytes) -> None:
        if token in self._waiting:
            self._passed.add(self._waiting.pop(token))
        elif (check := self._waiting.get(control_token(token))) is not None:
            self._controlled.add(check)
        self._end_if_complete()

    def _end_if_complete(self) -> None:
        if self._passed and not self._waiting:
            self._is_complete.set()

    def _send_probe_packets(self) -> None:
        for token, check in self._waiting.items():
            source, destination = self._plan.probe_packets[check]
            if check.step == "forwarding":  # to WireGuard's port, which every network lets through to a gateway
                source_port = secrets.choice(_SOURCE_PORTS)
                packet = packets.datagram(source, destination, source_port, self._port, MAGIC + token)
            else:
                packet = packets.echo_request(source, destination, token)
            self._send(self._initiator.seal(packet))

    def _send(self, datagram: bytes) -> None:
        with contextlib.suppress(OSError):  # Treat it as packet loss.
            self._socket.sendto(datagram, (str(self._plan.target), self._port))
