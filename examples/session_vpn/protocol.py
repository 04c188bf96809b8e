"""The messages of the VPN. Each is one UDP datagram: a MessagePack list of its kind and its fields.

    client                            node
    Login     (the user's key)    ->
                                  <-  Welcome  (the user's key)      Both now have the session's key, by X25519.
                                  <-  Bound    (the session's key)   Both now have traffic keys.
    Data      (a traffic key)    <->  Data
    Reattach  (the session's key) ->                                 at any node, from any address
                                  <-  Bound, or Refused (the user's key)

A node that has taken a session over sends `Bound` without a request.
"""

from dataclasses import astuple, dataclass, field, fields, replace
from ipaddress import IPv4Address
from secrets import compare_digest
from typing import TypeVar

import msgpack
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

KEY_BYTES = 32

Address = tuple[str, int]


class BadPacket(Exception):  # noqa: N818 - says what it is
    """A datagram is malformed, forged or replayed. It gets no answer."""


@dataclass(frozen=True)
class Signed:
    """A message that proves its sender by a message authentication code."""

    mac: bytes = field(default=b"", kw_only=True)


@dataclass(frozen=True)
class Login(Signed):
    user: str
    public_key: bytes

    @property
    def session_id(self) -> str:
        """The id follows from the request, so the cluster refuses a replayed login as a session that exists."""
        return f"{self.user}.{self.public_key[:16].hex()}"


@dataclass(frozen=True)
class Welcome(Signed):
    session_id: str
    epoch: int
    public_key: bytes


@dataclass(frozen=True)
class Reattach(Signed):
    session_id: str
    epoch: int  # the last one of which the client has heard
    nonce: int  # greater than in each request before


@dataclass(frozen=True)
class Bound(Signed):
    """This node serves the session now, with the traffic keys that follow from this message."""

    node: str  # its public address
    epoch: int
    version: int  # of the session
    serial: int  # orders the bindings that one process makes at one version
    salt: bytes


@dataclass(frozen=True)
class Refused(Signed):
    session_id: str
    nonce: int  # of the request
    reason: str
    epoch: int  # the present one, or 0 if the node does not know it
    go_to: str  # the public address of the owner, or "" if the client had better not go there


@dataclass(frozen=True)
class Data:
    session_id: str
    counter: int
    ciphertext: bytes  # An empty plaintext is a keepalive, which the node answers.


Message = Signed | Data
KINDS = {kind.__name__: kind for kind in (Login, Welcome, Reattach, Bound, Refused, Data)}
S = TypeVar("S", bound=Signed)


def encode(message: Message) -> bytes:
    return bytes(msgpack.packb([type(message).__name__, *astuple(message)]))


def decode(datagram: bytes) -> Message:
    """Return the message, whose fields have the right types. Nothing is authenticated yet."""
    try:
        name, *values = msgpack.unpackb(datagram)
        kind = KINDS[name]
    except (ValueError, TypeError, KeyError):
        raise BadPacket("it is no message") from None
    if [type(value) for value in values] != [one.type for one in fields(kind)]:
        raise BadPacket(f"it has not the fields of {name}")
    message: Message = kind(**{one.name: value for one, value in zip(fields(kind), values, strict=True)})
    return message


def derive(key: bytes, *context: str | bytes) -> bytes:
    """Return 32 bytes that only somebody with `key` can compute, and that differ for each context."""
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=msgpack.packb(context)).derive(key)


def sign(message: S, key: bytes) -> S:
    return replace(message, mac=derive(key, "mac", encode(replace(message, mac=b""))))


def verify(message: Signed, key: bytes) -> None:
    if not compare_digest(message.mac, sign(message, key).mac):
        raise BadPacket("it was not signed with the right key")


def agree(user_key: bytes, mine: X25519PrivateKey, theirs: bytes, session_id: str) -> bytes:
    """Return the key of a new session. The client and the node compute the same."""
    try:
        shared = mine.exchange(X25519PublicKey.from_public_bytes(theirs))
    except ValueError:
        raise BadPacket("it has no valid public key") from None
    return derive(shared + user_key, "session", session_id)


def user_of(session_id: str) -> str:
    return session_id.rpartition(".")[0]


def parse_address(text: str) -> Address:
    """Read an address such as "192.0.2.1:4500". Raises ValueError."""
    host, _, port = text.rpartition(":")
    try:
        if 0 < int(port) < 2**16:
            return str(IPv4Address(host)), int(port)
    except ValueError:
        pass
    raise ValueError(f"{text!r} is no IPv4 address with a port, such as 192.0.2.1:4500")
