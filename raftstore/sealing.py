"""Authenticated encryption for the secrets that a program stores in the cluster.

Everything that the cluster stores reaches every node, including the witness, and every backup. So store a secret only
*sealed*, under a key that the cluster never sees. Programs in other languages can create and open sealed bytes too. The
format is:

    nonce (12 random bytes) | ciphertext | tag (16 bytes)

The cipher is ChaCha20-Poly1305 (RFC 8439), with the context as associated data. Its key comes from HKDF-SHA256
(RFC 5869), without a salt and with the purpose as `info`.
"""

import secrets
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from raftstore.errors import InvalidArgument, RaftstoreError

KEY_BYTES: Final = 32  # the size of the cipher's key, and the minimum size of the caller's key
NONCE_BYTES: Final = 12
TAG_BYTES: Final = 16


class SealError(RaftstoreError):
    """The bytes cannot be opened. They were sealed with a different key, purpose or context, or were modified."""


class _NoValueError(SealError, InvalidArgument):
    """`open` got None, the value of a session that has none. Released programs catch this as InvalidArgument."""


class Seal:
    """Encrypts secrets, such as the key of a session, so that only machines with `key` can read them.

    Give `key` to the nodes that serve clients, and keep it away from the witness and from backups. It must be at least
    32 random bytes, for example from `secrets.token_bytes(32)`. Do not use a password.

    `purpose` separates different uses of one key: bytes sealed for one purpose cannot be opened for another. Stored
    bytes can be opened only while the key and the purpose stay the same. Each call to `seal` uses a random nonce, so
    rotate the key before four billion calls. A `Seal` is thread-safe.

    `also_opens` lists other keys that `open` tries after `key`. Nothing is sealed with them. To rotate the key, first
    add the new one there on every node. Then swap the two, seal the stored values again, and drop the old key.

    ::

        seal = Seal(Path("sealing.key").read_bytes(), "session keys")
        stored = seal.seal(session_key, session_id)
        assert seal.open(stored, session_id) == session_key
    """

    OVERHEAD_BYTES: Final = NONCE_BYTES + TAG_BYTES  #: Sealed bytes are this much longer than the plaintext.

    def __init__(
        self, key: bytes, purpose: bytes | str = "raftstore seal 1", *, also_opens: Iterable[bytes] = ()
    ) -> None:
        self._cipher = _cipher_of("key", key, purpose)
        if isinstance(also_opens, bytes | bytearray | memoryview | str) or not isinstance(also_opens, Iterable):
            raise InvalidArgument("also_opens", f"must be a list of keys, not {type(also_opens).__name__}")
        self._others = [_cipher_of(f"also_opens[{place}]", other, purpose) for place, other in enumerate(also_opens)]

    def seal(self, plain: bytes, context: bytes | str) -> bytes:
        """Return `plain` encrypted and authenticated. The result differs with each call.

        `context` says what the secret belongs to, such as the id of its session. It is not stored, and `open` needs the
        same one. This prevents one session's sealed key from being copied to another session. A string is encoded as
        UTF-8.
        """
        nonce = secrets.token_bytes(NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, _checked("plain", plain), _encoded("context", context))

    def open(self, sealed: bytes | None, context: bytes | str) -> bytes:
        """Return the plaintext that was sealed with this context. Raises SealError for any other input.

        That includes None, so you can pass `session.value` as it is. The error for None is also an InvalidArgument.

        This does not prove freshness: anything that was ever sealed with this context can be opened.
        """
        if sealed is None:
            raise _NoValueError("sealed", "must be bytes, not NoneType; the session may have no value")
        sealed = _checked("sealed", sealed)
        associated = _encoded("context", context)
        if len(sealed) < self.OVERHEAD_BYTES:
            raise SealError(f"these {len(sealed)} bytes were not sealed, because a seal adds {self.OVERHEAD_BYTES}")
        for cipher in (self._cipher, *self._others):  # The format does not say which key was used.
            with suppress(InvalidTag):
                return cipher.decrypt(sealed[:NONCE_BYTES], sealed[NONCE_BYTES:], associated)
        raise SealError(
            "the bytes were sealed with a different key, purpose or context, or were modified; "
            "check that all nodes have the same key"
        )


def _cipher_of(name: str, key: object, purpose: object) -> ChaCha20Poly1305:
    """Return the cipher for the key in the argument `name`, or raise InvalidArgument."""
    key = _checked(name, key)
    if len(key) < KEY_BYTES:
        raise InvalidArgument(name, f"must be at least {KEY_BYTES} random bytes, but has {len(key)} bytes")
    derivation = HKDF(SHA256(), length=KEY_BYTES, salt=None, info=_encoded("purpose", purpose))
    return ChaCha20Poly1305(derivation.derive(key))


def _checked(name: str, value: object) -> bytes:
    """Return the value as bytes, or raise InvalidArgument.

    The message names only the type, because the value may be a secret.
    """
    if not isinstance(value, bytes | bytearray | memoryview):
        raise InvalidArgument(name, f"must be bytes, not {type(value).__name__}")
    return bytes(value)


def _encoded(name: str, value: object) -> bytes:
    if not isinstance(value, str):
        return _checked(name, value)
    try:
        return value.encode()
    except UnicodeEncodeError:
        raise InvalidArgument(name, "must be encodable as UTF-8") from None
