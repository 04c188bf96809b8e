"""The gateway's side of WireGuard, so that tests can build authentic messages with any content.

It verifies nothing. `test_interoperation.py` shows that the initiator agrees with the real implementations.
"""

import struct

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from raftstore.wireguard.probe.primitives import _hchacha20, aead_open, aead_seal, hash_of, kdf, mac
from raftstore.wireguard.probe.protocol import Initiator


class Responder:
    def __init__(self):
        self._private_key, self._client_key = X25519PrivateKey.generate(), X25519PrivateKey.generate()
        self._key = self._private_key.public_key().public_bytes_raw()
        self.initiator = Initiator(self._client_key.private_bytes_raw(), self._key)
        self.timestamp = None  # of the last initiation
        self._index = self._sending_key = None

    def response(self, initiation):
        self._index, theirs, static, timestamp = struct.unpack_from("4x 4s 32s 48s 28s", initiation)
        peers = X25519PublicKey.from_public_bytes(theirs), self._client_key.public_key()
        chain = hash_of(b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s")
        seen = hash_of(chain, b"WireGuard v1 zx2c4 Jason@zx2c4.com")
        for part in (self._key, theirs, static):
            seen = hash_of(seen, part)
        [chain] = kdf(1, chain, theirs)
        for peer in peers:
            chain, key = kdf(2, chain, self._private_key.exchange(peer))
        self.timestamp = aead_open(key, 0, timestamp, seen)

        ephemeral = X25519PrivateKey.generate()
        ours = ephemeral.public_key().public_bytes_raw()
        for material in (ours, *map(ephemeral.exchange, peers)):
            [chain] = kdf(1, chain, material)
        chain, tau, key = kdf(3, chain, bytes(32))
        for part in (timestamp, ours, tau):
            seen = hash_of(seen, part)
        _, self._sending_key = kdf(2, chain, b"")
        return self.with_macs(b"\2\0\0\0" + b"ours" + self._index + ours + aead_seal(key, 0, b"", seen))

    def with_macs(self, message):
        """Complete a response. That takes only the client's public key."""
        key = hash_of(b"mac1----", self._client_key.public_key().public_bytes_raw())
        return message + mac(key, message) + bytes(16)

    def cookie_reply(self, initiation, cookie=bytes(range(16))):
        nonce = bytes(range(24))
        cipher = ChaCha20Poly1305(_hchacha20(hash_of(b"cookie--", self._key), nonce[:16]))
        sealed = cipher.encrypt(bytes(4) + nonce[16:], cookie, initiation[116:132])
        return b"\3\0\0\0" + initiation[4:8] + nonce + sealed

    def transport(self, counter, content):
        header = b"\4\0\0\0" + self._index + struct.pack("<Q", counter)
        return header + aead_seal(self._sending_key, counter, content, b"")
