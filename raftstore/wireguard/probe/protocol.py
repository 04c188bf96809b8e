"""The initiator's side of the WireGuard protocol, without sockets, clocks or threads.

The caller sends what `initiation` and `seal` return, and passes each incoming datagram to `receive`. The caller is also
responsible for timing, and must allow for the following:

- The gateway uses a new session only after the first transport message in it. `seal(b"")` is a keepalive.
- The gateway rejects a session after 180 s. Start a new one after 120 s.
- After a packet from the gateway, send something within 10 s. Otherwise the gateway considers the session lost and
  sends initiations for 90 s. An `Initiator` never answers those.
- The gateway ignores an initiation within 20 ms of the same client's previous one.

`primitives.py` documents where the cryptography comes from.
"""

import os
import struct
from dataclasses import dataclass, field

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.constant_time import bytes_eq

from raftstore.wireguard.probe.packets import without_padding
from raftstore.wireguard.probe.primitives import (
    KEY_BYTES,
    MAC_BYTES,
    aead_open,
    aead_seal,
    hash_of,
    kdf,
    mac,
    xaead_open,
)

COOKIE_REFRESH_TIME_S = 120  # An older cookie is not used.
REPLAY_WINDOW = 2048  # messages

_CONSTRUCTION = b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s"
_IDENTIFIER = b"WireGuard v1 zx2c4 Jason@zx2c4.com"
_LABEL_MAC1 = b"mac1----"
_LABEL_COOKIE = b"cookie--"
_TAI64_OF_1970 = 2**62 + 10
_PADDING_MULTIPLE = 16
_NS_PER_S = 10**9

# A message starts with its type and three reserved bytes.
_INITIATION = b"\x01\0\0\0"
_RESPONSE = b"\x02\0\0\0"
_COOKIE_REPLY = b"\x03\0\0\0"
_TRANSPORT = b"\x04\0\0\0"

_RESPONSE_FIELDS = struct.Struct("<4x 4s 4s 32s 16s 16s 16x")  # sender, receiver, ephemeral, empty, mac1
_COOKIE_REPLY_FIELDS = struct.Struct("<4x 4s 24s 32s")  # receiver, nonce, cookie
_TRANSPORT_HEADER = struct.Struct("<4s 4s Q")  # type, receiver, counter


@dataclass(frozen=True)
class Established:
    """The gateway has proven that it has its key, and knows ours. `seal` works from now on."""


@dataclass(frozen=True)
class CookieReceived:
    """The gateway is under load and has dropped the initiation. Send another one from the same address and port.

    This does not authenticate the gateway: anyone who has seen the initiation and knows the gateway's public key can
    forge a cookie reply.
    """


@dataclass(frozen=True)
class PacketReceived:
    """An IP packet arrived through the tunnel."""

    packet: bytes


Event = Established | CookieReceived | PacketReceived


class _ReplayWindow:
    """Admits each counter once, and none that is `REPLAY_WINDOW` or more behind the highest."""

    def __init__(self) -> None:
        self._highest = 0
        self._seen = 0  # Bit n stands for the counter `_highest - n`.

    def admit(self, counter: int) -> bool:
        if counter > self._highest:
            advance = min(counter - self._highest, REPLAY_WINDOW)
            self._seen = (self._seen << advance) % 2**REPLAY_WINDOW
            self._highest = counter
        age = self._highest - counter
        if age >= REPLAY_WINDOW or self._seen & (1 << age):
            return False
        self._seen |= 1 << age
        return True


@dataclass(frozen=True, repr=False)
class _Handshake:
    """The state that an initiation keeps to verify the response."""

    index: bytes
    ephemeral: X25519PrivateKey
    chaining_key: bytes
    transcript: bytes
    mac1: bytes


@dataclass(repr=False)
class _Session:
    index: bytes
    gateway_index: bytes
    sending_key: bytes
    receiving_key: bytes
    sent: int = 0
    window: _ReplayWindow = field(default_factory=_ReplayWindow)


@dataclass(frozen=True, repr=False)
class _Cookie:
    value: bytes
    received_ns: int


class Initiator:
    """One client of one gateway. Keys are 32 raw bytes, and an unusable key raises `ValueError`.

    `now_ns` is the wall clock, because the gateway rejects an initiation that is not newer than the last one with the
    same key, even if another process sent that one.
    """

    def __init__(self, private_key: bytes, gateway_key: bytes, preshared_key: bytes | None = None) -> None:
        self._preshared_key = bytes(KEY_BYTES) if preshared_key is None else preshared_key
        if any(len(key) != KEY_BYTES for key in (private_key, gateway_key, self._preshared_key)):
            raise ValueError(f"a WireGuard key has {KEY_BYTES} bytes")
        self._private_key = X25519PrivateKey.from_private_bytes(private_key)
        self._public_key = self._private_key.public_key().public_bytes_raw()
        self._gateway_key = X25519PublicKey.from_public_bytes(gateway_key)
        try:
            self._static_secret = self._private_key.exchange(self._gateway_key)
        except ValueError:
            raise ValueError("the gateway's public key is not a valid Curve25519 key") from None
        self._first_chaining_key = hash_of(_CONSTRUCTION)
        self._first_transcript = hash_of(hash_of(self._first_chaining_key, _IDENTIFIER), gateway_key)
        self._sending_mac1_key = hash_of(_LABEL_MAC1, gateway_key)
        self._receiving_mac1_key = hash_of(_LABEL_MAC1, self._public_key)
        self._cookie_key = hash_of(_LABEL_COOKIE, gateway_key)
        self._last_timestamp_ns = 0
        self._cookie: _Cookie | None = None
        self._handshake: _Handshake | None = None
        self._session: _Session | None = None
        self._has_other_preshared_key = False

    @property
    def is_established(self) -> bool:
        """Whether the gateway has answered the last initiation."""
        return self._session is not None

    @property
    def has_other_preshared_key(self) -> bool:
        """Whether the last response was valid up to the step that needs the preshared key. This is only a hint."""
        return self._has_other_preshared_key

    def initiation(self, now_ns: int) -> bytes:
        """Start a new handshake and return its first message. Replies to earlier messages are ignored from now on."""
        index = os.urandom(4)
        ephemeral = X25519PrivateKey.generate()
        ephemeral_public = ephemeral.public_key().public_bytes_raw()
        (chaining_key,) = kdf(1, self._first_chaining_key, ephemeral_public)
        transcript = hash_of(self._first_transcript, ephemeral_public)

        chaining_key, key = kdf(2, chaining_key, ephemeral.exchange(self._gateway_key))
        static = aead_seal(key, 0, self._public_key, transcript)
        transcript = hash_of(transcript, static)

        chaining_key, key = kdf(2, chaining_key, self._static_secret)
        timestamp = aead_seal(key, 0, self._next_timestamp(now_ns), transcript)
        transcript = hash_of(transcript, timestamp)

        message = _INITIATION + index + ephemeral_public + static + timestamp
        mac1 = mac(self._sending_mac1_key, message)
        self._handshake = _Handshake(index, ephemeral, chaining_key, transcript, mac1)
        self._session = None
        return message + mac1 + self._mac2(message + mac1, now_ns)

    def receive(self, datagram: bytes, now_ns: int) -> Event | None:
        """Process a datagram, and return the resulting event. This never raises.

        The result is None for a keepalive, and for anything that is not an authentic reply to this initiator. A
        datagram for another initiator costs no cryptography, and a forged one cannot disturb a handshake or a session.
        """
        kind = datagram[:4]
        try:
            if kind == _TRANSPORT:
                return self._receive_transport(datagram)
            if kind == _RESPONSE:
                return self._receive_response(datagram)
            if kind == _COOKIE_REPLY:
                return self._receive_cookie_reply(datagram, now_ns)
        except InvalidTag:
            pass
        return None

    def seal(self, packet: bytes) -> bytes:
        """Return the datagram that carries an IP packet to the gateway. An empty packet makes a keepalive."""
        session = self._session
        if session is None:
            raise RuntimeError("nothing can be sent before the handshake is complete")
        counter = session.sent
        session.sent += 1
        padded = packet + bytes(-len(packet) % _PADDING_MULTIPLE)
        header = _TRANSPORT_HEADER.pack(_TRANSPORT, session.gateway_index, counter)
        return header + aead_seal(session.sending_key, counter, padded, b"")

    def _next_timestamp(self, now_ns: int) -> bytes:
        """Return a TAI64N timestamp that is later than the last one, even if the clock was set back."""
        self._last_timestamp_ns = max(now_ns, self._last_timestamp_ns + 1)
        seconds, nanoseconds = divmod(self._last_timestamp_ns, _NS_PER_S)
        return struct.pack("!QI", _TAI64_OF_1970 + seconds, nanoseconds)

    def _mac2(self, message: bytes, now_ns: int) -> bytes:
        cookie = self._cookie
        if cookie is None or now_ns - cookie.received_ns >= COOKIE_REFRESH_TIME_S * _NS_PER_S:
            return bytes(MAC_BYTES)
        return mac(cookie.value, message)

    def _receive_response(self, datagram: bytes) -> Established | None:
        handshake = self._handshake
        if handshake is None or len(datagram) != _RESPONSE_FIELDS.size:
            return None
        sender, receiver, ephemeral_public, empty, mac1 = _RESPONSE_FIELDS.unpack(datagram)
        if receiver != handshake.index:
            return None
        if not bytes_eq(mac1, mac(self._receiving_mac1_key, datagram[: -2 * MAC_BYTES])):
            return None
        ephemeral = X25519PublicKey.from_public_bytes(ephemeral_public)
        try:
            secrets = handshake.ephemeral.exchange(ephemeral), self._private_key.exchange(ephemeral)
        except ValueError:  # a low-order point
            return None
        chaining_key = handshake.chaining_key
        for material in (ephemeral_public, *secrets):
            (chaining_key,) = kdf(1, chaining_key, material)
        chaining_key, tau, key = kdf(3, chaining_key, self._preshared_key)
        try:
            aead_open(key, 0, empty, hash_of(hash_of(handshake.transcript, ephemeral_public), tau))
        except InvalidTag:
            self._has_other_preshared_key = True
            return None
        self._has_other_preshared_key = False

        sending_key, receiving_key = kdf(2, chaining_key, b"")
        self._session = _Session(handshake.index, sender, sending_key, receiving_key)
        self._handshake = None  # A replayed response must not reset the counter.
        return Established()

    def _receive_cookie_reply(self, datagram: bytes, now_ns: int) -> CookieReceived | None:
        handshake = self._handshake
        if handshake is None or len(datagram) != _COOKIE_REPLY_FIELDS.size:
            return None
        receiver, nonce, sealed = _COOKIE_REPLY_FIELDS.unpack(datagram)
        if receiver != handshake.index:
            return None
        self._cookie = _Cookie(xaead_open(self._cookie_key, nonce, sealed, handshake.mac1), now_ns)
        return CookieReceived()

    def _receive_transport(self, datagram: bytes) -> PacketReceived | None:
        session = self._session
        if session is None or len(datagram) < _TRANSPORT_HEADER.size:
            return None
        _, receiver, counter = _TRANSPORT_HEADER.unpack_from(datagram)
        if receiver != session.index:
            return None
        padded = aead_open(session.receiving_key, counter, datagram[_TRANSPORT_HEADER.size :], b"")
        if not session.window.admit(counter):
            return None
        packet = without_padding(padded)
        return PacketReceived(packet) if packet else None
