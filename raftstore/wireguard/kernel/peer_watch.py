"""Tracks the device's peers and their endpoints, without dumping all of them on every poll.

WireGuard emits no events, and a dump of thousands of peers takes tens of milliseconds. But WireGuard sends only to
endpoints that it has authenticated, so its outgoing packets (`message_tap.py`) show what has changed:

- An outgoing handshake message shows whose session is starting, because its `mac1` field is computed from the client's
  key.
- An outgoing data packet shows that the session works, and where the client is.
- An incoming packet from a new endpoint is only a hint. The peer is sent a keepalive, whose destination is
  authoritative.

**The sweep,** a full dump, catches what this misses: clients on another interface, sessions older than this process,
and changes by other programs. Nothing here decides which peers exist. That always comes from the last dump, and every
change by this process triggers a new one.

Without eBPF, every poll is a dump.
"""

import contextlib
import time
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from hashlib import blake2s
from itertools import chain, islice

from raftstore.config import WireguardTable
from raftstore.system.bpf import GateError
from raftstore.wireguard.kernel.device import AT_ONCE, HANDSHAKE_EVERY_S, Device, Peer
from raftstore.wireguard.kernel.direct_clients import DirectClients
from raftstore.wireguard.kernel.message_tap import COOKIE_REPLY, DATA, INITIATION, RESPONSE, MessageTap, TappedMessage

# With more peers than this, the device is dumped less than once a second, to keep the cost flat.
SWEEP_CLIENTS_PER_S = 500
# The longest time between sweeps. A client's counter must not grow by four initiations, which would look like data.
# The counters are read only in a sweep, so each step of a trial can take this much longer.
SWEEP_MAX_S = 13.0
# With many clients, the gateway checks for new endpoints less often, to keep the cost flat. From this many on, it
# checks once a second.
WATCH_CLIENTS_PER_S = 2_500
MACS_PER_S = 50_000  # Keys tried per second on handshakes with new endpoints. Beyond that, the device is dumped.
INDEXES_MAX = 65_536  # If more session indexes appear within three minutes, the older ones are evicted early.

_MAC1_AT = {INITIATION: 116, RESPONSE: 60}
_MAC_BYTES = 16
_SHARED = ""  # replaces the key for an index that several clients have chosen


class _Indexes:
    """Maps session indexes to clients. An entry outlives its session."""

    def __init__(self) -> None:
        self._new: dict[bytes, str] = {}
        self._old: dict[bytes, str] = {}
        self._begun_s = time.monotonic()

    def get(self, index: bytes) -> str | None:
        return self._new.get(index, self._old.get(index))

    def add(self, index: bytes, key: str) -> None:
        if len(self._new) >= INDEXES_MAX or time.monotonic() > self._begun_s + HANDSHAKE_EVERY_S:
            self._old, self._new = self._new, {}
            self._begun_s = time.monotonic()
        self._new[index] = key if self.get(index) in (None, key) else _SHARED


class PeerWatch:
    """Watches the peers that `read_peers` returns. All methods block, and must run in the data path thread."""

    def __init__(self, settings: WireguardTable, read_peers: Callable[[], dict[str, Peer]]) -> None:
        self._settings = settings
        self._read_peers = read_peers
        self.on_session: Callable[[str], None] = lambda key: None  # called for peers that have a session
        self.on_cookie: Callable[[], None] = lambda: None  # called when WireGuard is under load
        self.direct = DirectClients(settings.address)
        self._device: Device
        self._tap: MessageTap | None = None
        self._peers: Mapping[str, Peer] = {}  # Other threads read it, so it is replaced and never mutated.
        self._moved: dict[str, Peer] = {}  # what the tap has shown since then
        self.sweeps = 0  # how many times the counters have been read. Any thread may read this.
        self._swept_s = 0.0
        self._swept_revision: int | None = None  # the device's revision, or None if the next poll must sweep
        self._has_news = False
        self._keys_at: dict[str | None, str] = {}  # the key to try first for each endpoint
        self._own_indexes = _Indexes()  # chosen by our WireGuard
        self._their_indexes = _Indexes()
        self._hinted: set[str] = set()
        self._mac_keys: dict[str, bytes] = {}
        self._macs_left = MACS_PER_S
        self._macs_filled_s = 0.0

    def open(self, device: Device) -> None:
        """Start watching this device."""
        self.close()
        self._device = device
        self._swept_revision = None
        with contextlib.suppress(GateError, OSError):  # The tap is optional. Parts that need eBPF report the error.
            self._tap = MessageTap(self._settings.outer, self._settings.port)

    def close(self) -> None:
        """Stop watching."""
        if self._tap is not None:
            self._tap.close()
            self._tap = None

    # --- queries ------------------------------------------------------------------------------------------------------
    def peers(self, must_sweep: bool = False) -> Mapping[str, Peer]:
        """Return the peers by key. If no change is known, the result is the same object as last time.

        The counters are from the last sweep.
        """
        self.read()
        every_s = len(self._device.keys) / SWEEP_CLIENTS_PER_S  # A dump includes the hidden peers.
        is_due = must_sweep or every_s <= 1 or time.monotonic() >= self._swept_s + min(every_s, SWEEP_MAX_S)
        if is_due or self._tap is None or self._is_stale():
            self.sweep()
        elif self._moved:
            self._peers, self._moved = {**self._peers, **self._moved}, {}
        self._has_news = False
        return self._peers

    def _is_stale(self) -> bool:
        return self._swept_revision != self._device.revision

    def sweep(self) -> Mapping[str, Peer]:
        """Dump all peers, and return them."""
        self.read()
        self._swept_revision = None  # If this fails, the next poll sweeps again.
        previous, self._peers = self._peers, self._read_peers()
        self.sweeps += 1
        self._swept_s = time.monotonic()
        self._swept_revision = self._device.revision
        self._moved = {}
        self._hinted = set()
        for key, peer in self._peers.items():
            before = previous.get(key)
            if peer is not before and peer.is_connected:
                self._has_news |= before is None or before.endpoint != peer.endpoint or not before.is_connected
                self._keys_at[peer.endpoint] = key
                self.direct.note_endpoint(key, peer.endpoint or "")
                self.on_session(key)
        self._forget_departed()
        return self._peers

    def _forget_departed(self) -> None:
        keys = self._device.keys
        self.direct.keep_only(keys)
        if len(self._mac_keys) > len(keys):
            self._mac_keys = {key: mac_key for key, mac_key in self._mac_keys.items() if key in keys}
        if len(self._keys_at) > 2 * len(keys):
            self._keys_at = {peer.endpoint: key for key, peer in self._peers.items()}

    def take_news(self) -> bool:
        """Return whether a client has connected or roamed since the last call to this or `peers`. Call it often."""
        if self._tap is not None:
            self._follow_hints()
        elif len(self._peers) / WATCH_CLIENTS_PER_S < min(1.0, time.monotonic() - self._swept_s):
            self.sweep()
        has_news, self._has_news = self._has_news, False
        return has_news

    def _follow_hints(self) -> None:
        self.read()
        hinted = list(islice(self._hinted, AT_ONCE))
        self._hinted.difference_update(hinted)
        if hinted and self._is_stale():  # They may have left, and a sweep is due anyway.
            self._has_news = True
        elif hinted:
            self._device.send_keepalives(hinted)
            self.read()

    def expect(self, peers: Iterable[Peer]) -> None:
        """Record that these peers are about to be sent handshake initiations at their endpoints."""
        self._keys_at.update((peer.endpoint, peer.key) for peer in peers)

    # --- captured packets ---------------------------------------------------------------------------------------------
    def read(self) -> None:
        """Process the packets that the tap has captured. This runs no commands."""
        if self._tap is None or not (messages := self._tap.messages()):
            return
        for message in messages:
            kind = int.from_bytes(message.body[:1])
            if not message.is_sent:
                self._note_arrival(kind, message)
            elif kind == DATA:
                self._note_data(message)
            elif kind == COOKIE_REPLY:
                self.on_cookie()
            elif kind in _MAC1_AT:
                self._note_handshake(kind, message)
        if self._tap.has_missed():
            self._note_gap()

    def _note_gap(self) -> None:
        """Force a sweep, because something happened that only a dump can show."""
        self._swept_revision = None
        self._has_news = True

    def _note_handshake(self, kind: int, message: TappedMessage) -> None:
        key = self._recipient(kind, message)
        if key is None:
            self._note_gap()
            return
        self._keys_at[message.endpoint] = key
        self._own_indexes.add(message.body[4:8], key)
        if kind == RESPONSE:
            self._their_indexes.add(message.body[8:12], key)
            self.direct.note_answer(key, message.source)

    def _note_arrival(self, kind: int, message: TappedMessage) -> None:
        key = self._own_indexes.get(message.body[8:12] if kind == RESPONSE else message.body[4:8])
        if key and kind == RESPONSE:
            self._their_indexes.add(message.body[4:8], key)
        elif key and self._is_outdated(key, message.endpoint):
            self._hinted.add(key)

    def _note_data(self, message: TappedMessage) -> None:
        index = message.body[4:8]
        key = self._their_indexes.get(index)
        if key is None and (key := self._connected_at(message.endpoint)):
            self._their_indexes.add(index, key)  # The session is older than the tap.
        elif not key:
            self._note_gap()
            return
        else:
            self._hinted.discard(key)
            self.on_session(key)
            if self._is_outdated(key, message.endpoint):
                self._note_moved(key, message.endpoint)
        self.direct.note_answer(key, message.source)

    def _note_moved(self, key: str, endpoint: str) -> None:
        self._has_news = True
        if (peer := self._peer(key)) is not None:
            last_handshake = peer.last_handshake if _lasts_until_sweep(peer) else int(time.time())
            self._moved[key] = replace(peer, endpoint=endpoint, last_handshake=last_handshake)
            self._keys_at[endpoint] = key

    def _peer(self, key: str) -> Peer | None:
        return self._moved.get(key) or self._peers.get(key)

    def _connected_at(self, endpoint: str) -> str | None:
        peer = self._peer(self._keys_at.get(endpoint, _SHARED))
        return peer.key if peer is not None and peer.is_connected and peer.endpoint == endpoint else None

    def _is_outdated(self, key: str, endpoint: str) -> bool:
        """Return whether a session at this endpoint would be a change. For an unwatched peer, it never is."""
        if (peer := self._peer(key)) is None:
            return key != self._device.probe_key and self._is_stale()
        return peer.endpoint != endpoint or not _lasts_until_sweep(peer)

    def _recipient(self, kind: int, message: TappedMessage) -> str | None:
        """Return the key of the peer that a handshake message is for, unless the search would take too long."""
        at = _MAC1_AT[kind]
        covered, mac1 = message.body[:at], message.body[at : at + _MAC_BYTES]
        if time.monotonic() >= self._macs_filled_s + 1:
            self._macs_left, self._macs_filled_s = MACS_PER_S, time.monotonic()
        likely = (self._keys_at.get(message.endpoint), self._device.probe_key)
        for key in chain(filter(None, likely), self._keys_within_budget()):
            if blake2s(covered, key=self._mac_key(key), digest_size=_MAC_BYTES).digest() == mac1:
                return key
        return None

    def _keys_within_budget(self) -> Iterator[str]:
        for key in islice(self._device.keys, self._macs_left):
            self._macs_left -= 1
            yield key

    def _mac_key(self, key: str) -> bytes:
        if key not in self._mac_keys:
            self._mac_keys[key] = blake2s(b"mac1----" + b64decode(key)).digest()
        return self._mac_keys[key]


def _lasts_until_sweep(peer: Peer) -> bool:
    """Return whether the peer counts as connected until the next sweep, even if no newer handshake is recorded."""
    return time.time() + 2 * SWEEP_MAX_S < peer.last_handshake + HANDSHAKE_EVERY_S
