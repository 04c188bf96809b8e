"""Authenticated encryption for the secrets that a program stores in the cluster.

All that the cluster stores reaches every node, the witness included, and every backup. So a secret goes there only
*sealed*, under a key that the cluster never sees. Sealed bytes look like this, and a program in another language can
make and open them too:

    nonce (12 random bytes) | ciphertext | tag (16 bytes)

The cipher is ChaCha20-Poly1305 (RFC 8439), with the context as associated data. Its key comes from HKDF-SHA256
(RFC 5869), without a salt and with the purpose as `info`.
"""

from __future__ import annotations

import secrets
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from raftstore.errors import InvalidArgument, RaftstoreError

KEY_BYTES: Final = 32  # the size of the cipher's key, and so the least that the caller's key must have
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


class SealError(RaftstoreError):
    """Sealed bytes do not open. They were sealed with another key, purpose or context, or they have been changed."""


class Seal:
    """Encrypts secrets, such as the key of a session, so that only machines with `key` can read them.

    Give `key` to the nodes that serve clients, and keep it away from the witness and from backups. It must be at least
    32 random bytes, as `secrets.token_bytes(32)` makes them. A password is no such key.

    `purpose` separates the uses of one key: what was sealed for one purpose opens for no other. Stored bytes open only
    as long as key and purpose stay the same. Each call of `seal` draws a random nonce, so replace the key before it has
    sealed four billion times. Threads may share a `Seal`.

    ::

        seal = Seal(Path("sealing.key").read_bytes(), "session keys")
        stored = seal.seal(session_key, session_id)
        assert seal.open(stored, session_id) == session_key
    """

    OVERHEAD_BYTES: Final = NONCE_BYTES + TAG_BYTES  #: Sealed bytes are this much longer than the plain ones.

    def __init__(self, key: bytes, purpose: bytes | str = "raftstore seal 1") -> None:
        key = _checked("key", key)
        if len(key) < KEY_BYTES:
            raise InvalidArgument("key", f"must be at least {KEY_BYTES} random bytes, but has {len(key)}")
        derivation = HKDF(SHA256(), length=KEY_BYTES, salt=None, info=_encoded("purpose", purpose))
        self._cipher = ChaCha20Poly1305(derivation.derive(key))

    def seal(self, plain: bytes, context: bytes | str) -> bytes:
        """Return `plain` encrypted and authenticated. The result differs with each call.

        `context` says what the secret belongs to, such as the id of its session. It is not stored, and `open` needs the
        same one. So nobody can copy the sealed key of one session to another. A text counts as its UTF-8 bytes.
        """
        nonce = secrets.token_bytes(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, _checked("plain", plain), _encoded("context", context))

    def open(self, sealed: bytes, context: bytes | str) -> bytes:
        """Return what `seal` was given with this context. Raises SealError for all other bytes.

        This does not prove that they are the newest ones, because all that was ever sealed with this context opens.
        """
        sealed = _checked("sealed", sealed)
        associated = _encoded("context", context)
        if len(sealed) < self.OVERHEAD_BYTES:
            raise SealError(f"these {len(sealed)} bytes were not sealed, because a seal adds {self.OVERHEAD_BYTES}")
        try:
            return self._cipher.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], associated)
        except InvalidTag:
            raise SealError(
                "the bytes were sealed with another key, purpose or context, or have been changed; "
                "check that all nodes have the same key"
            ) from None


def _checked(name: str, value: object) -> bytes:
    """The message names only the type, because the value may be a secret."""
    if not isinstance(value, bytes | bytearray | memoryview):
        raise InvalidArgument(name, f"must be bytes, and not {type(value).__name__}")
    return bytes(value)


def _encoded(name: str, value: object) -> bytes:
    if not isinstance(value, str):
        return _checked(name, value)
    try:
        return value.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(name, "must be a text that UTF-8 can encode") from None
