"""The functions of section 5.4 of the WireGuard paper, under the paper's names.

They come from `cryptography`, which lacks two of them:

- It has no keyed BLAKE2s and none with 16 bytes of output. Both are parameters of the hash's first block, so they
  cannot be built from the plain hash. `mac` uses the standard library's BLAKE2s.
- It has no XChaCha20-Poly1305. `xaead_open` builds that from its ChaCha20 and its ChaCha20-Poly1305, as
  draft-irtf-cfrg-xchacha defines it.

These two are only used for WireGuard's DoS mitigation. No session key depends on them.
"""

import hashlib
import struct

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

KEY_BYTES = 32
MAC_BYTES = 16
_CHACHA_CONSTANT = b"expand 32-byte k"


def hash_of(*parts: bytes) -> bytes:
    """Return the BLAKE2s of the concatenated parts."""
    digest = hashes.Hash(hashes.BLAKE2s(KEY_BYTES))
    digest.update(b"".join(parts))
    return digest.finalize()


def mac(key: bytes, data: bytes) -> bytes:
    """Return the 16-byte keyed BLAKE2s of the data."""
    return hashlib.blake2s(data, key=key, digest_size=MAC_BYTES).digest()


def kdf(count: int, chaining_key: bytes, material: bytes) -> list[bytes]:
    """Derive `count` keys with HKDF."""
    keys = HKDF(hashes.BLAKE2s(KEY_BYTES), count * KEY_BYTES, salt=chaining_key, info=None).derive(material)
    return [keys[start : start + KEY_BYTES] for start in range(0, len(keys), KEY_BYTES)]


def aead_seal(key: bytes, counter: int, plain: bytes, authenticated: bytes) -> bytes:
    """Encrypt with ChaCha20-Poly1305. A counter must never be used twice with one key."""
    return ChaCha20Poly1305(key).encrypt(struct.pack("<4xQ", counter), plain, authenticated)


def aead_open(key: bytes, counter: int, sealed: bytes, authenticated: bytes) -> bytes:
    """Decrypt with ChaCha20-Poly1305, or raise `InvalidTag`."""
    return ChaCha20Poly1305(key).decrypt(struct.pack("<4xQ", counter), sealed, authenticated)


def xaead_open(key: bytes, nonce: bytes, sealed: bytes, authenticated: bytes) -> bytes:
    """Decrypt with XChaCha20-Poly1305, whose nonce has 24 bytes, or raise `InvalidTag`."""
    return ChaCha20Poly1305(_hchacha20(key, nonce[:16])).decrypt(bytes(4) + nonce[16:], sealed, authenticated)


def _hchacha20(key: bytes, nonce: bytes) -> bytes:
    """Return the first and the last row of ChaCha20's state after its rounds.

    A ChaCha20 keystream block is that state plus the initial one. The initial rows are the constant and the nonce, so
    they can be subtracted again.
    """
    block = Cipher(algorithms.ChaCha20(key, nonce), mode=None).encryptor().update(bytes(64))
    sums = struct.unpack("<8I", block[:16] + block[48:])
    initial = struct.unpack("<8I", _CHACHA_CONSTANT + nonce)
    return struct.pack("<8I", *((total - word) % 2**32 for total, word in zip(sums, initial, strict=True)))
