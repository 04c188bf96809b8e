"""Thousands of WireGuard clients in one process, which answer handshake initiations. `answering.py` starts it.

Each line of its input is a JSON list, with the name of a method of `CrowdClients` and its arguments. It answers each
with a `Tally`. One raw socket serves all clients, so nothing listens on their ports.

The clients share CPUs with the gateways, so each reuses its static key as its ephemeral key. That saves two of the
three X25519 operations per response. A gateway cannot detect this, and still does all of its work.
"""

import contextlib
import os
import select
import socket
import struct
import sys
import time
from collections import deque
from dataclasses import dataclass
from hashlib import blake2s
from ipaddress import ip_address

import orjson
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey

from jepsen_like.tunnel.answering import FIRST_PORT, HOST, Tally, client_address, private_key
from raftstore.testing.network import INSIDE, PORT, SHARED
from raftstore.wireguard.probe.packets import echo_request, read_echo_reply, without_padding
from raftstore.wireguard.probe.primitives import KEY_BYTES, MAC_BYTES, aead_open, aead_seal, kdf, mac, xaead_open
from raftstore.wireguard.probe.protocol import Established, Initiator, PacketReceived

PING_EVERY_S = 0.2  # per active client, until it gets a reply
TURNS = 10  # The active clients ping in this many groups.
CONNECT_EVERY_S = 1.0
CONNECTS_AT_ONCE = 16  # in one turn, so that their own initiations do not trigger cookies
READS_MAX = 64  # After this many, timers and commands run.

_INITIATION, _RESPONSE, _COOKIE_REPLY, _DATA = (bytes([kind, 0, 0, 0]) for kind in range(1, 5))
_CHAIN = blake2s(b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s").digest()
_TRANSCRIPT = blake2s(_CHAIN + b"WireGuard v1 zx2c4 Jason@zx2c4.com").digest()
_UDP = struct.Struct("!4H")
_SO_RCVBUFFORCE = 33
_BUFFER_BYTES = 64 << 20


@dataclass(slots=True)
class _Session:
    """A session that a gateway initiated."""

    index: bytes
    gateway_index: bytes
    receiving_key: bytes
    sending_key: bytes
    sent: int = 0

    def seal(self, packet: bytes) -> bytes:
        self.sent += 1
        counter = self.sent - 1
        sealed = aead_seal(self.sending_key, counter, packet + bytes(-len(packet) % 16), b"")
        return _DATA + self.gateway_index + counter.to_bytes(8, "little") + sealed

    def open(self, message: bytes) -> bytes | None:
        """Return the payload of an authenticated message in this session."""
        with contextlib.suppress(InvalidTag):
            if message[4:8] == self.index:
                return aead_open(self.receiving_key, int.from_bytes(message[8:16], "little"), message[16:], b"")
        return None


@dataclass(slots=True)
class _Client:
    number: int
    private: X25519PrivateKey
    public: bytes
    static_secret: bytes
    offered: _Session | None = None  # until the gateway has used it
    session: _Session | None = None
    mac1: bytes = b""  # of its last response
    cookie: bytes | None = None
    initiator: Initiator | None = None  # Only an active client has one.
    initiated_s: float = 0.0
    ping: bytes = b""
    is_served: bool = False


class CrowdClients:
    """The clients with the numbers from 0 to `count` - 1."""

    def __init__(self, seed: str, count: int, gateway_key: bytes) -> None:
        self._gateway_key = gateway_key
        self._mac1_key = blake2s(b"mac1----" + gateway_key).digest()
        self._cookie_key = blake2s(b"cookie--" + gateway_key).digest()
        self._clients = []
        for number in range(count):
            private = X25519PrivateKey.from_private_bytes(private_key(seed, number))
            secret = private.exchange(X25519PublicKey.from_public_bytes(gateway_key))
            self._clients.append(_Client(number, private, private.public_key().public_bytes_raw(), secret))
        self.socket = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_UDP)
        self.socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        self.socket.bind((HOST, 0))
        self.tally = Tally()
        self._active: list[_Client] = []
        self._is_connecting = False
        self._turn = 0
        self._turn_s = 0.0
        self._delay_s = 0.0
        self._quiet_s = 0.0
        self._responses: deque[tuple[float, _Client, bytes]] = deque()  # with the times of their initiations

    # --- orders -------------------------------------------------------------------------------------------------------
    def connect(self, numbers: list[int]) -> None:
        self._active = [self._clients[number] for number in numbers]
        self._is_connecting = True
        for client in self._active:
            client.initiator = Initiator(client.private.private_bytes_raw(), self._gateway_key)
            client.ping = echo_request(ip_address(client_address(client.number)), ip_address(INSIDE[0]), bytes(8))

    def begin(self) -> None:
        self.tally = Tally()
        self._is_connecting = False
        for client in self._clients:
            client.offered = client.session = None
            client.is_served = False

    def delay(self, delay_s: float, quiet_s: float) -> None:
        self._delay_s, self._quiet_s = delay_s, quiet_s

    def tell(self) -> None:
        """Do nothing, because every command is answered with the tally."""

    # --- sending ------------------------------------------------------------------------------------------------------
    def send_due(self) -> float:
        """Send what is due, and return the time until more is due."""
        now_s = time.monotonic()
        responses = self._responses
        if responses and now_s >= responses[-1][0] + self._quiet_s:
            while responses and now_s >= responses[0][0] + self._delay_s:
                self._send(*responses.popleft()[1:])
        if now_s >= self._turn_s:
            self._turn_s = now_s + PING_EVERY_S / TURNS
            self._turn = (self._turn + 1) % TURNS
            self._take_turn([client for client in self._active[self._turn :: TURNS] if not client.is_served], now_s)
        return 0.001 if responses else self._turn_s - now_s

    def _take_turn(self, clients: list[_Client], now_s: float) -> None:
        connects = 0
        for client in clients:
            assert client.initiator is not None
            if client.session is not None:
                self._send(client, client.session.seal(client.ping))
            elif client.initiator.is_established:
                self._send(client, client.initiator.seal(client.ping))
            elif now_s >= client.initiated_s + CONNECT_EVERY_S and connects < CONNECTS_AT_ONCE:
                connects += 1
                client.initiated_s = now_s
                self._send(client, client.initiator.initiation(time.time_ns()))

    def _send(self, client: _Client, message: bytes) -> None:
        header = _UDP.pack(FIRST_PORT + client.number, PORT, _UDP.size + len(message), 0)
        with contextlib.suppress(OSError):  # The packet is lost.
            self.socket.sendto(header + message, socket.MSG_DONTWAIT, (SHARED[0], 0))

    # --- receiving ----------------------------------------------------------------------------------------------------
    def read(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for _ in range(READS_MAX):
                packet = self.socket.recv(2_048, socket.MSG_DONTWAIT)
                udp = 4 * (packet[0] & 15)
                source, target, _, _ = _UDP.unpack_from(packet, udp)
                if source == PORT and 0 <= target - FIRST_PORT < len(self._clients):
                    self._receive(self._clients[target - FIRST_PORT], packet[udp + _UDP.size :])

    def _receive(self, client: _Client, message: bytes) -> None:
        kind = message[:4]
        if kind == _INITIATION:
            self.tally.initiations += 1
            response = self._response(client, message)
            if self._delay_s or self._quiet_s:
                self._responses.append((time.monotonic(), client, response))
            else:
                self._send(client, response)
        elif kind == _COOKIE_REPLY:
            self.tally.cookie_replies += 1
            with contextlib.suppress(InvalidTag):  # Like a stock client, it uses the cookie in its next response.
                client.cookie = xaead_open(self._cookie_key, message[8:32], message[32:], client.mac1)
        elif kind == _DATA:
            self._receive_data(client, message)
        if client.initiator is not None and self._is_connecting:
            event = client.initiator.receive(message, time.time_ns())
            if isinstance(event, Established):
                self._send(client, client.initiator.seal(client.ping))
            elif isinstance(event, PacketReceived):
                self._note_packet(client, event.packet)

    def _receive_data(self, client: _Client, message: bytes) -> None:
        if client.offered is not None and client.offered.open(message) is not None:
            if client.session is None:
                self.tally.shaken += 1
                self.tally.shaken_s = time.monotonic()
            client.session, client.offered = client.offered, None
            if client.initiator is not None and not client.is_served:
                self.tally.shaken_at_last_active = self.tally.shaken
                self._send(client, client.session.seal(client.ping))
        elif client.session is not None and (padded := client.session.open(message)):
            self._note_packet(client, without_padding(padded) or b"")

    def _note_packet(self, client: _Client, packet: bytes) -> None:
        if not client.is_served and read_echo_reply(packet) is not None:
            client.is_served = True
            self.tally.served += 1
            self.tally.served_s = time.monotonic()

    def _response(self, client: _Client, initiation: bytes) -> bytes:
        """Answer an initiation without checking it. Only a gateway with the right key can send in the session."""
        gateway_index, ephemeral = initiation[4:8], initiation[8:40]
        secret = client.private.exchange(X25519PublicKey.from_public_bytes(ephemeral))
        chain = _CHAIN
        for material in (ephemeral, secret, client.static_secret, client.public, secret, client.static_secret):
            [chain] = kdf(1, chain, material)
        chain, tau, key = kdf(3, chain, bytes(KEY_BYTES))
        transcript = _TRANSCRIPT
        for part in (client.public, ephemeral, initiation[40:88], initiation[88:116], client.public, tau):
            transcript = blake2s(transcript + part).digest()
        receiving_key, sending_key = kdf(2, chain, b"")
        client.offered = _Session(os.urandom(4), gateway_index, receiving_key, sending_key)
        message = _RESPONSE + client.offered.index + gateway_index + client.public + aead_seal(key, 0, b"", transcript)
        client.mac1 = mac(self._mac1_key, message)
        message += client.mac1
        return message + (bytes(MAC_BYTES) if client.cookie is None else mac(client.cookie, message))


def main(seed: str, count: str, gateway_key: str) -> None:
    """Serve the clients until end of input."""
    clients = CrowdClients(seed, int(count), bytes.fromhex(gateway_key))
    while True:
        ready, _, _ = select.select([clients.socket, sys.stdin], [], [], clients.send_due())
        clients.read()
        if sys.stdin in ready:
            if not (line := sys.stdin.readline()):
                return
            name, *arguments = orjson.loads(line)
            getattr(clients, name)(*arguments)
            print(orjson.dumps(clients.tally).decode(), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
