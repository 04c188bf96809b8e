"""Encrypts the preshared keys of clients, so that only machines with the gateways' private key can read them.

The shared table reaches the witness, backups and everybody with the role `read`. So a preshared key stands there only
*sealed* (`raftstore/sealing.py`) with the gateways' private key. The client's public key is the context, so a sealed
key cannot be copied to another client.
"""

from __future__ import annotations

from base64 import b64decode, b64encode

import raftstore.sealing
from raftstore.system.programs import CommandError

PURPOSE = b"raftstore preshared keys 1"  # Another way to seal needs another text here.


class Seal:
    """Seals and opens preshared keys. All keys are texts, as WireGuard writes them."""

    def __init__(self, server_private_key: str) -> None:
        self._seal = raftstore.sealing.Seal(_clamped(b64decode(server_private_key)), PURPOSE)

    def seal(self, preshared_key: str, client_key: str) -> str:
        """Return what may stand in the entry of the client with this public key."""
        return b64encode(self._seal.seal(b64decode(preshared_key), client_key)).decode()

    def open(self, sealed: str, client_key: str) -> str:
        """Return the preshared key. Raises CommandError if it was sealed with another key, or has been changed."""
        try:
            return b64encode(self._seal.open(b64decode(sealed, validate=True), client_key)).decode()
        except (raftstore.sealing.SealError, ValueError):
            advice = "use the key file with which the client was added, or add it again"
            raise CommandError(f"the client's preshared key cannot be decrypted; {advice}") from None


def _clamped(key: bytes) -> bytes:
    """X25519 ignores five bits of a private key, and `wg showconf` may print them otherwise than the file has them."""
    return bytes((key[0] & 0xF8, *key[1:31], key[31] & 0x7F | 0x40))
