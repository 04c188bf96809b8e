"""Generates, reads and validates WireGuard keys, and encrypts the clients' preshared keys.

The shared table is visible to the witness, to backups and to anyone with the `read` role. A preshared key is therefore
only stored there *sealed* (`raftstore/sealing.py`) with the gateways' private key. The client's public key is the
context, so a sealed key cannot be copied to another client.
"""

import re
import secrets
from base64 import b64decode, b64encode
from pathlib import Path
from typing import IO, Literal

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

import raftstore.sealing
from raftstore.errors import ConfigError, InvalidArgument
from raftstore.system.file_kinds import WIREGUARD_KEY, other_kind
from raftstore.system.programs import CommandError
from raftstore.system.text_files import QUOTES, read_named, refuse_undecodable, with_plain_spaces

PURPOSE = b"raftstore preshared keys 1"  # Change this if the sealing scheme changes.
PROBE_PURPOSE = b"raftstore probe of "

KEY_LENGTH = 44  # base64 characters
KEY_FILE_BYTES_MAX = 65_536  # leaves room for comments

_KEY_LABEL = re.compile(r"(private|public|preshared) ?key ?[=:]", re.IGNORECASE)  # as in wg0.conf and in `wg show`
_KEY_PRINTERS = {"private": "wg genkey", "public": "wg pubkey", "preshared": "wg genpsk"}

KeyKind = Literal["private", "public", "preshared"]


def new_key() -> str:
    """Return a new private key in WireGuard's base64 format."""
    return b64encode(X25519PrivateKey.generate().private_bytes_raw()).decode()


def new_preshared_key() -> str:
    """Return a new preshared key, as `wg genpsk` does."""
    return b64encode(secrets.token_bytes(32)).decode()


def public_key(private_key: str) -> str:
    """Return the public key for this private key."""
    raw = b64decode(check_key(private_key))
    return b64encode(X25519PrivateKey.from_private_bytes(raw).public_key().public_bytes_raw()).decode()


def read_key(file: str | Path | IO[bytes], kind: KeyKind = "private") -> str:
    """Return the key in this file, which may have "#" comments. Raises ConfigError if it contains anything else."""
    source, text = read_named(file, KEY_FILE_BYTES_MAX)
    lines = [line.partition("#")[0].strip() for line in with_plain_spaces(text).split("\n")]
    filled = {number: line for number, line in enumerate(lines, 1) if line}
    try:
        return pasted_key(" ".join(filled.values()), kind)
    except InvalidArgument as error:
        if mistaken := other_kind(text, source, WIREGUARD_KEY):
            raise ConfigError(mistaken) from None
        refuse_undecodable("\n".join(lines), source)
        place = f"{source}: line {min(filled)}" if filled else source
        problem = error.problem
        if len(filled) > 1:
            problem = f"line {list(filled)[1]} has extra text, but the file must contain only the key"
        raise ConfigError(f"{place}: not a WireGuard key: {problem}. `{_KEY_PRINTERS[kind]}` prints one.") from None


def pasted_key(text: str, kind: KeyKind) -> str:
    """Return the key without any spaces, quotes or "PublicKey =" that were pasted with it.

    Raises InvalidArgument, without echoing the text, if it is not a key or is labeled as a different kind of key.
    """
    text = " ".join(with_plain_spaces(text).split()).strip(QUOTES)
    if label := _KEY_LABEL.match(text):
        if label[1].lower() != kind:
            raise InvalidArgument("key", f"it is labeled as a {label[1].lower()} key, but a {kind} key is needed")
        text = text[label.end() :]
    key = text.replace(" ", "").strip(QUOTES)
    try:
        return check_key(key)
    except InvalidArgument:
        raise InvalidArgument("key", f'it {why_no_key(key)}, but a key has 44 characters and ends in "="') from None


def why_no_key(text: str) -> str:
    """Describe why `check_key` rejects this text, without echoing it."""
    return "is not valid base64 for 32 bytes" if len(text) == KEY_LENGTH else f"has {len(text)} characters"


def check_key(key: str) -> str:
    """Return the key if it is a well-formed WireGuard key, or raise InvalidArgument."""
    try:
        if b64encode(b64decode(key, validate=True)).decode() == key and len(b64decode(key)) == 32:
            return key
    except ValueError:
        pass
    raise InvalidArgument("key", "a WireGuard key has 44 characters, as printed by `wg genkey` and `wg pubkey`")


class PresharedKeySeal:
    """Seals and opens preshared keys. All keys are base64 strings, as in WireGuard."""

    def __init__(self, server_private_key: str) -> None:
        self._seal = raftstore.sealing.Seal(_clamped(b64decode(server_private_key)), PURPOSE)

    def seal(self, preshared_key: str, client_key: str) -> str:
        """Return the sealed key to store in the entry of the client with this public key."""
        return b64encode(self._seal.seal(b64decode(preshared_key), client_key)).decode()

    def open(self, sealed: str, client_key: str) -> str:
        """Return the preshared key. Raises CommandError if it was sealed with a different key, or was modified."""
        try:
            return b64encode(self._seal.open(b64decode(sealed, validate=True), client_key)).decode()
        except raftstore.sealing.SealError, ValueError:
            advice = "use the key file that the client was added with, or the one that `rotate-key` has created since"
            raise CommandError(f"the client's preshared key cannot be decrypted; {advice}") from None


class ProbeKeys:
    """The keys that gateways use to probe each other. They are derived from the server key, so need no exchange."""

    def __init__(self, server_private_key: str) -> None:
        self._secret = _clamped(b64decode(server_private_key))
        self.gateway_key = public_key(server_private_key)

    def private_key(self, node_id: str) -> str:
        """Return the key of the probe peer that only this gateway has, so that no other gateway can answer for it."""
        derivation = HKDF(SHA256(), length=32, salt=None, info=PROBE_PURPOSE + node_id.encode())
        return b64encode(derivation.derive(self._secret)).decode()


def _clamped(key: bytes) -> bytes:
    """X25519 ignores five bits of a private key, and `wg showconf` may print them differently from the key file."""
    return bytes((key[0] & 0xF8, *key[1:31], key[31] & 0x7F | 0x40))
