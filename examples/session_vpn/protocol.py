"""The messages of the VPN. Each is one UDP datagram: a MessagePack list of its kind and its fields.

    client                 node
    Hello             ->                 at any node, from any address
                      <-   Challenge     a cookie, valid once and only from that address
    Login             ->
                      <-   Welcome       Both now have a new session key, and the client has its inner address.
                      <-   Bound         Both now have new traffic keys.
    Data             <->   Data

A client that already has a session answers the `Challenge` with `Reconnect`, and gets `Bound` or `Refused`. A node that
has taken a session over sends `Bound` without a request. While a binding lasts, and at its end:

                      <-   Redirect        This node is being drained, so reconnect at that one.
                      <-   PathChallenge   Your packets come from a new address, so answer from there.
    PathResponse      ->
                      <-   Goodbye         why the session is about to end

`Data` is encrypted with a traffic key, and so is `Control`, which carries the first three of these. `Bound` and
`Goodbye` are signed with the session key, and requests and their responses with the user's key. Each response
identifies its request, so it cannot be replayed for another. `relay.py` explains the messages between nodes.

There is no forward secrecy. The sealed session key stays in Raft logs and backups after the session has ended, and
those files together with the sealing key decrypt recorded traffic.
"""

import asyncio
from dataclasses import astuple, dataclass, field, fields, replace
from ipaddress import IPv4Address
from secrets import compare_digest

import msgpack
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

KEY_BYTES = 32
HELLO_NONCE_BYTES = 96  # makes a Hello larger than its Challenge, to prevent amplification with a spoofed source

Address = tuple[str, int]


class BadPacket(Exception):  # noqa: N818 - says what it is
    """A datagram is malformed, forged or replayed. It gets no response."""


@dataclass(frozen=True)
class Signed:
    """A message that authenticates its sender with a message authentication code."""

    mac: bytes = field(default=b"", kw_only=True)


@dataclass(frozen=True)
class Request(Signed):
    """A message from a client. The node verifies it with the user's key before it does or answers anything."""

    user: str


@dataclass(frozen=True)
class Hello(Request):
    nonce: bytes  # HELLO_NONCE_BYTES random bytes


@dataclass(frozen=True)
class Challenge(Signed):
    request_mac: bytes
    cookie: bytes


@dataclass(frozen=True)
class Login(Request):
    cookie: bytes
    public_key: bytes


@dataclass(frozen=True)
class Welcome(Signed):
    client_public_key: bytes
    public_key: bytes
    epoch: int
    inner_address: str  # "" if the node has no TUN device


@dataclass(frozen=True)
class Reconnect(Request):
    cookie: bytes
    counter: int  # greater than in any earlier request
    proof: bytes  # of the session key; see `prove`
    inner_address: str = ""  # from the `Welcome`


@dataclass(frozen=True)
class Bound(Signed):
    """This node serves the session now, with the traffic keys that are derived from this message."""

    node: str  # its public address
    tunnel: str  # where it receives this binding's `Data`. Each worker process has an address of its own for that.
    epoch: int
    version: int  # of the session
    serial: int  # orders the bindings that one node makes at one version
    salt: bytes


@dataclass(frozen=True)
class Refused(Signed):
    request_mac: bytes
    reason: str
    go_to: str  # the public address of the owner, or "" if the client should not go there


@dataclass(frozen=True)
class Goodbye(Signed):
    """The handle has ended, so this is no `Control`. It proves nothing: the login or the kick may still fail."""

    bound_mac: bytes
    reason: str


@dataclass(frozen=True)
class Data:
    tunnel_id: str  # the id of the session, or between nodes that of the link
    counter: int
    ciphertext: bytes  # An empty plaintext is a keepalive, which the node answers.


class Control(Data):
    """Its plaintext is a message, which is thus protected against replay like a packet."""


@dataclass(frozen=True)
class Redirect:
    go_to: str  # the public address of a node


@dataclass(frozen=True)
class PathChallenge:
    nonce: bytes


@dataclass(frozen=True)
class PathResponse:
    nonce: bytes


@dataclass(frozen=True)
class Fetch(Signed):
    """A session's next owner asks the previous one for its packets."""

    ticket_id: bytes
    link_id: str
    address: str  # where to send them. It is signed, unlike the source of a datagram.


class Relayed(Data):
    """A packet that a session's previous owner passes to the next one. The subclass is its direction."""


class Upstream(Relayed):
    """From the client."""


class Downstream(Relayed):
    """To the client."""


Message = Signed | Data | Redirect | PathChallenge | PathResponse
HANDSHAKE = (Hello, Challenge, Login, Welcome, Reconnect, Bound, Refused)
TUNNEL = (Data, Control, Redirect, PathChallenge, PathResponse, Goodbye)
RELAY = (Fetch, Upstream, Downstream)
KINDS = {kind.__name__: kind for kind in (*HANDSHAKE, *TUNNEL, *RELAY)}


def send_or_drop(udp: asyncio.DatagramTransport, message: Message, remote: Address) -> None:
    """Drop the datagram if the socket is full, so that no queue grows."""
    if not udp.get_write_buffer_size():
        udp.sendto(encode(message), remote)


def encode(message: Message) -> bytes:
    return bytes(msgpack.packb([type(message).__name__, *astuple(message)]))


def decode(datagram: bytes) -> Message:
    """Return the message, whose fields have the right types. Nothing is authenticated yet."""
    try:
        name, *values = msgpack.unpackb(datagram)
        kind = KINDS[name]
    except ValueError, TypeError, KeyError:
        raise BadPacket("it is not a message") from None
    if [type(value) for value in values] != [one.type for one in fields(kind)]:
        raise BadPacket(f"it does not have the fields of {name}")
    message: Message = kind(**{one.name: value for one, value in zip(fields(kind), values, strict=True)})
    return message


def derive(key: bytes, *context: str | bytes) -> bytes:
    """Return 32 bytes that only a holder of `key` can compute, and that differ for each context."""
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=msgpack.packb(context)).derive(key)


def sign[S: Signed](message: S, key: bytes) -> S:
    return replace(message, mac=derive(key, "mac", encode(replace(message, mac=b""))))


def verify(message: Signed, key: bytes) -> None:
    if not compare_digest(message.mac, sign(message, key).mac):
        raise BadPacket("it was not signed with the right key")


def agree(user_key: bytes, mine: X25519PrivateKey, theirs: bytes, user: str) -> bytes:
    """Return the key of a new session. The client and the node compute the same key."""
    try:
        shared = mine.exchange(X25519PublicKey.from_public_bytes(theirs))
    except ValueError:
        raise BadPacket("it has no valid public key") from None
    return derive(shared + user_key, "session", user)


def prove(session_key: bytes, cookie: bytes) -> bytes:
    """Return the proof that whoever answers this challenge has the session key."""
    return derive(session_key, "reconnect", cookie)


def parse_address(text: str) -> Address:
    """Read an address such as "192.0.2.1:4500". Raises ValueError."""
    host, _, port = text.rpartition(":")
    try:
        if 0 < int(port) < 2**16:
            return str(IPv4Address(host)), int(port)
    except ValueError:
        pass
    raise ValueError(f"{text!r} is not an IPv4 address with a port, such as 192.0.2.1:4500")
