"""Makes WireGuard send handshake initiations to clients, in the order and at the pace set by `handshake_queue.py`.

So a client learns within one round trip that this gateway serves it now.

**Why no call lets a packet pass.** A first call sets nothing but the endpoint and the keepalive of a peer that is in
the device. A repetition sets the peer anew, but only as the device has just told it. All of this runs in the thread of
the data path, so no release comes in between.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace

from raftstore.config import WireguardTable
from raftstore.system.bpf import GateError
from raftstore.system.clock import SystemClock
from raftstore.wireguard.kernel.device import Device, Peer
from raftstore.wireguard.kernel.handshake_queue import Handshake, HandshakeQueue
from raftstore.wireguard.kernel.peer_watch import PeerWatch
from raftstore.wireguard.kernel.senders import SenderWatch

POLL_S = 0.005  # how often a full window is looked at
REPEATING_SHARE = 0.2  # of the time, at most, the device is asked for all peers in order to repeat calls


class Handshaker:
    """The calls of one data path. All methods block, and belong into its thread.

    `recreate` removes peers and sets them again. `announce` sends the gratuitous ARP for their addresses.
    """

    def __init__(
        self,
        settings: WireguardTable,
        watch: PeerWatch,
        recreate: Callable[[list[Peer]], object],
        announce: Callable[[list[Peer]], None],
    ) -> None:
        self._settings = settings
        self._watch = watch
        self._recreate = recreate
        self._announce = announce
        self._queue = HandshakeQueue()
        self._unanswered: dict[str, Peer] = {}  # by key. WireGuard goes on calling them by itself.
        self._device: Device
        self._senders: SenderWatch | None = None  # only while it can matter, because it looks at each packet
        self._may_hear_senders = True
        self._repeat_at_s = 0.0  # at the earliest
        self._delayed_ns = 0  # when the last call left that had to wait
        self._is_delaying = False
        self.initiated: set[str] = set()  # the keys of all that were called. Whoever has read it may empty it.
        self.wake: Callable[[], object] = lambda: None  # It is told when `step` has work.
        watch.on_session = self._note_session
        watch.on_cookie = lambda: self._queue.note_overload(time.monotonic())

    def open(self, device: Device) -> None:
        """Begin to call with this device."""
        self._device = device
        self._may_hear_senders = True

    @property
    def waiting(self) -> Collection[str]:
        """The keys of the peers that have had no initiation yet. They lack their keepalive until then."""
        return self._queue.waiting

    def delayed_until_ns(self) -> int:
        """Return until when calls to served clients have waited for the window. Any thread may ask."""
        return SystemClock.now_ns() if self._is_delaying else self._delayed_ns

    def ask(self, peers: Collection[Peer], *, is_repeated: bool = True, announces: bool = False) -> None:
        """Call these peers at their endpoints, at once if the window has room. Each gets its keepalive with that.

        They must be in the device. WireGuard begins no handshake with a peer that has a session, and no second one
        within five seconds. With `announces` the gratuitous ARP of each goes out with its call. That of a call which
        has to wait always does, because a gate that was shut for a moment may have dropped an earlier one.
        """
        handshakes = [Handshake(peer, is_repeated, announces) for peer in peers if peer.endpoint]
        self._add(handshakes, are_sending=False)
        for handshake in (handshake for handshake in handshakes if not handshake.attempts):
            handshake.announces = self._is_delaying = True

    def answer_hints(self, peers: Collection[Peer]) -> None:
        """Call these peers once, and before others, because packets have come from their endpoints."""
        self._add([Handshake(peer, is_repeated=False) for peer in peers], are_sending=True)

    def _add(self, handshakes: list[Handshake], *, are_sending: bool) -> None:
        if handshakes:
            self._watch.read()  # What it has seen of former sessions is no answer.
            self._watch.expect(handshake.peer for handshake in handshakes)
            self._queue.add(handshakes, are_sending=are_sending)
            self.wake()
            self._initiate_first()

    def forget(self, keys: Iterable[str]) -> None:
        """Call these peers no more. Unknown keys do no harm."""
        for key in keys:
            self._queue.remove(key)
            self._unanswered.pop(key, None)

    def clear(self) -> None:
        """Call nobody any more."""
        self._queue = HandshakeQueue()
        self._unanswered = {}
        self._note_rest()

    def step(self) -> float | None:
        """Send the initiations that are due. Returns in how many seconds to do this again, or None if all is done."""
        queue = self._queue
        self._watch.read()
        self._unanswered.update(
            (handshake.peer.key, handshake.peer) for handshake in queue.follow_timers(time.monotonic())
        )
        has_initiated = self._initiate_first()
        if time.monotonic() >= self._repeat_at_s:
            self._repeat(queue.take_repetitions(time.monotonic()))
        if queue.waiting:
            return 0.0 if has_initiated else POLL_S
        self._note_rest()
        if queue.has_repetitions:
            return max(POLL_S, self._repeat_at_s - time.monotonic())
        return queue.next_timer_s - time.monotonic() if queue.keys else None

    def _note_session(self, key: str) -> None:
        """What has kept a client from answering in time may also have dropped each gratuitous ARP for it."""
        self._queue.note_session(key, time.monotonic())
        if (peer := self._unanswered.pop(key, None)) is not None:
            self._announce([peer])

    def _note_rest(self) -> None:
        """No first call waits any more."""
        if self._is_delaying:
            self._delayed_ns = SystemClock.now_ns()
            self._is_delaying = False
        if self._senders is not None and not self._queue.keys:
            self._senders.close()
            self._senders = None

    def _initiate_first(self) -> bool:
        if self._senders is not None:
            self._queue.note_senders(self._senders.senders())
        connected = self._queue.take_connected()
        handshakes = self._queue.take_first(time.monotonic())
        if self.waiting:
            self._listen_for_senders()
        with self._sending(handshakes):
            self._announce([handshake.peer for handshake in (*connected, *handshakes) if handshake.announces])
            self._device.initiate([handshake.peer for handshake in handshakes])
        self._device.initiate(
            [replace(handshake.peer, endpoint=None) for handshake in connected if handshake.peer.keepalive]
        )
        return bool(handshakes)

    def _listen_for_senders(self) -> None:
        if self._senders is None and self._may_hear_senders:
            try:
                self._senders = SenderWatch(self._settings.outer, self._settings.port)
            except (GateError, OSError):  # Then the clients are called in the order of their arrival.
                self._may_hear_senders = False

    def _repeat(self, handshakes: list[Handshake]) -> None:
        """Repeat the initiation and the gratuitous ARP, because either may get lost.

        That ends a session. So the device is asked first, since a client may have answered on another card.
        """
        if not handshakes:
            return
        with self._sending(handshakes):
            begun_s = time.monotonic()
            there = self._watch.sweep()
            self._repeat_at_s = begun_s + (time.monotonic() - begun_s) / REPEATING_SHARE
            silent = []
            for handshake in handshakes:
                peer = there.get(handshake.peer.key)
                if peer is not None and peer.endpoint == handshake.peer.endpoint and not peer.last_handshake:
                    silent.append(peer)
                else:
                    self._queue.remove(handshake.peer.key)
            handshakes[:] = (handshake for handshake in handshakes if handshake.peer.key in self._queue.keys)
            self._recreate(silent)
            self._announce(silent)
            self._device.initiate(silent)

    @contextlib.contextmanager
    def _sending(self, handshakes: list[Handshake]) -> Iterator[None]:
        """A call whose command fails counts as one whose packet was lost."""
        try:
            yield
        finally:
            self._queue.note_sent(handshakes, time.monotonic())
            self.initiated.update(handshake.peer.key for handshake in handshakes)
