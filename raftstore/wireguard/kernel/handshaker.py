"""Makes WireGuard send handshake initiations to clients, in the order and at the pace set by `handshake_queue.py`.

This way a client learns within one round trip that this gateway now serves it.

**Why an initiation never lets a packet through.** A first initiation sets only the endpoint and keepalive of a peer
that is already in the device. A retry recreates the peer, but only as the device has just reported it. All of this runs
in the data path thread, so no release can happen in between.
"""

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

POLL_S = 0.005  # how often to recheck a full window
REPEATING_SHARE = 0.2  # the largest share of time spent dumping all peers for retries


class Handshaker:
    """Sends the handshake initiations of one data path. All methods block, and must run in its thread.

    `recreate` removes peers and adds them again. `announce` sends the gratuitous ARP for their addresses.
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
        self._unanswered: dict[str, Peer] = {}  # by key. WireGuard keeps retrying these on its own.
        self._device: Device
        self._senders: SenderWatch | None = None  # open only while needed, because it inspects every packet
        self._may_hear_senders = True
        self._repeat_at_s = 0.0  # at the earliest
        self._delayed_ns = 0  # when the last initiation that had to wait was sent
        self._is_delaying = False
        self.initiated: set[str] = set()  # the keys of all peers sent an initiation. The reader may clear it.
        self.wake: Callable[[], object] = lambda: None  # called when `step` has work
        watch.on_session = self._note_session
        watch.on_cookie = lambda: self._queue.note_overload(time.monotonic())

    def open(self, device: Device) -> None:
        """Start using this device."""
        self._device = device
        self._may_hear_senders = True

    @property
    def waiting(self) -> Collection[str]:
        """The keys of the peers that have not been sent an initiation yet. They have no keepalive until then."""
        return self._queue.waiting

    def delayed_until_ns(self) -> int:
        """Return the last time that handshakes with served clients waited for the window. Any thread may call this."""
        return SystemClock.now_ns() if self._is_delaying else self._delayed_ns

    def ask(self, peers: Collection[Peer], *, is_repeated: bool = True, announces: bool = False) -> None:
        """Initiate handshakes with these peers, immediately if the window has room. This also sets their keepalives.

        The peers must be in the device. WireGuard does not initiate a handshake with a peer that has a session, nor a
        second one within five seconds. With `announces`, each peer's gratuitous ARP is sent with its initiation. An
        initiation that has to wait always gets one, because a gate that was briefly closed may have dropped an earlier
        ARP.
        """
        handshakes = [Handshake(peer, is_repeated, announces) for peer in peers if peer.endpoint]
        self._add(handshakes, are_sending=False)
        for handshake in (handshake for handshake in handshakes if not handshake.attempts):
            handshake.announces = self._is_delaying = True

    def answer_hints(self, peers: Collection[Peer]) -> None:
        """Send these peers one initiation, ahead of others, because packets have arrived from their endpoints."""
        self._add([Handshake(peer, is_repeated=False) for peer in peers], are_sending=True)

    def _add(self, handshakes: list[Handshake], *, are_sending: bool) -> None:
        if handshakes:
            self._watch.read()  # Packets from previous sessions must not count as responses.
            self._watch.expect(handshake.peer for handshake in handshakes)
            self._queue.add(handshakes, are_sending=are_sending)
            self.wake()
            self._initiate_first()

    def forget(self, keys: Iterable[str]) -> None:
        """Cancel the handshakes with these peers. Unknown keys are ignored."""
        for key in keys:
            self._queue.remove(key)
            self._unanswered.pop(key, None)

    def clear(self) -> None:
        """Cancel all handshakes."""
        self._queue = HandshakeQueue()
        self._unanswered = {}
        self._note_rest()

    def step(self) -> float | None:
        """Send the initiations that are due. Returns the seconds until the next step, or None if all are done."""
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
        """Whatever kept a client from answering in time may also have dropped every gratuitous ARP for it."""
        self._queue.note_session(key, time.monotonic())
        if (peer := self._unanswered.pop(key, None)) is not None:
            self._announce([peer])

    def _note_rest(self) -> None:
        """Record that no first initiation is queued anymore."""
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
            except GateError, OSError:  # Handshakes then run in arrival order.
                self._may_hear_senders = False

    def _repeat(self, handshakes: list[Handshake]) -> None:
        """Resend the initiation and the gratuitous ARP, because either may get lost.

        This ends any session. So query the device first, because a client may have answered on another interface.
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
        """Treat an initiation whose command fails like one whose packet was lost."""
        try:
            yield
        finally:
            self._queue.note_sent(handshakes, time.monotonic())
            self.initiated.update(handshake.peer.key for handshake in handshakes)
