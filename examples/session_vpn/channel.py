"""The traffic keys and packet counters of one binding.

A cipher is broken if one key is used twice with one counter. But the cluster does not replicate counters, because that
would take a write per packet. So each channel has keys of its own, one for each direction, and counts from 1:

- A node puts a random salt into each `Bound`, and derives one channel from it.
- A client makes a channel only from a `Bound` that is newer than its last one, so a replay cannot reset a counter.
"""

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from .protocol import BadPacket, Bound, Data, derive, encode

WINDOW_PACKETS = 1_024  # A packet that arrives more than this many packets late is dropped.
NONCE_BYTES = 12


class ReplayWindow:
    """Accepts each counter once, even if packets arrive out of order."""

    def __init__(self) -> None:
        self._highest = 0
        self._seen = 1  # Bit n stands for the counter `_highest - n`. No packet has the counter 0.

    def accept(self, counter: int) -> None:
        """Record the counter of an authentic packet. Raises BadPacket if it was seen before, or may have been."""
        if counter > self._highest:
            step = min(counter - self._highest, WINDOW_PACKETS)
            self._seen = (self._seen << step) % (1 << WINDOW_PACKETS)
            self._highest = counter
        age = self._highest - counter
        if age >= WINDOW_PACKETS or self._seen & (1 << age):
            raise BadPacket("it is a replay")
        self._seen |= 1 << age


class Sender:
    """Encrypts with one key, which no other sender may have."""

    def __init__(self, tunnel_id: str, key: bytes) -> None:
        self._tunnel_id = tunnel_id
        self._cipher = ChaCha20Poly1305(key)
        self._sent = 0

    def encrypt(self, packet: bytes, kind: type[Data] = Data) -> Data:
        """The kind is authenticated too, so nobody can turn a packet into a control message, or reverse it."""
        self._sent += 1
        ciphertext = self._cipher.encrypt(self._sent.to_bytes(NONCE_BYTES), packet, kind.__name__.encode())
        return kind(self._tunnel_id, self._sent, ciphertext)


class Receiver:
    """Decrypts each packet of one sender once."""

    def __init__(self, key: bytes) -> None:
        self._cipher = ChaCha20Poly1305(key)
        self._window = ReplayWindow()

    def decrypt(self, data: Data) -> bytes:
        """Return the packet. Raises BadPacket if it is forged, replayed, or from another sender."""
        kind = type(data).__name__.encode()
        try:
            packet = self._cipher.decrypt(data.counter.to_bytes(NONCE_BYTES), data.ciphertext, kind)
        except InvalidTag, OverflowError:
            raise BadPacket("it was not encrypted for this channel") from None
        self._window.accept(data.counter)  # only now, so that a forged counter cannot move the window
        return packet


class Channel:
    """One end of a binding."""

    def __init__(self, session_id: str, session_key: bytes, bound: Bound, *, is_client: bool) -> None:
        to_node = derive(session_key, "to the node", encode(bound))
        to_client = derive(session_key, "to the client", encode(bound))
        sending, receiving = (to_node, to_client) if is_client else (to_client, to_node)
        self.bound = bound
        self.encrypt = Sender(session_id, sending).encrypt
        self.decrypt = Receiver(receiving).decrypt
