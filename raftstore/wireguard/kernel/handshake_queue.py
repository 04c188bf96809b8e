"""Decides which clients get a handshake initiation next. It uses no sockets and no clock.

`wireguard-go` considers itself under load with 128 handshake messages in its queue, and kernel WireGuard with 512. It
then drops responses and sends cookie replies, so each affected client waits another five seconds. We therefore limit
the number of unfinished handshakes. A handshake is finished when WireGuard *sends* in the new session, because a
response that has merely arrived may still be in that queue.

**The window** starts at `WINDOW_MIN`, and grows to cover initiations that load only the network:

- by the number of handshakes that ended within the shortest round trip, because that many are in flight at this rate;
- by the number of initiations not answered within `RESPONSE_TIMEOUT_S`. Each response halves this part.

It does not grow while WireGuard is sending cookie replies, because the silence is then not the clients' doing.

**A silent client gives up its slot** as soon as a later initiation is answered. WireGuard processes its queue in order,
so that client's response cannot be in it. Nearby clients thus free up slots while distant ones are still in flight.
This relies on WireGuard handling a response about as fast as it creates an initiation; both take two X25519 operations.

**Clients that are sending** go first, and get a few slots beyond the window.
"""

import heapq
import math
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import count, islice

from raftstore.wireguard.kernel.device import AGAIN_AFTER_S, Peer

WINDOW_MIN = 96  # This many handshakes may always be unfinished. Others are queued, at most one per client.
WINDOW_MAX = 2_048  # The largest window. That is 8,000 initiations per second if no client answers.
IN_FLIGHT_SHARE = 0.9  # The window allows for this share of the initiations expected in flight, as they are bursty.
SENDERS_RESERVE = 16  # extra unfinished handshakes allowed for clients that are sending
BATCH_MAX = 96  # initiations per command, so that even a large window does not send a burst
BATCH_MIN = 32  # The smallest batch while more handshakes are queued, except for clients that are sending.
RESPONSE_TIMEOUT_S = 0.25  # After this long, an unanswered initiation leaves the window.
UNDER_LOAD_S = 1.0  # WireGuard keeps sending cookie replies for this long after its queue was too long.
# WireGuard retries an initiation after this long. A retry of ours that is still queued is dropped.
REKEY_TIMEOUT_S = 5.0
SENDERS_MAX = 32_768  # This many senders are remembered. After that, the set is cleared.


@dataclass(slots=True, eq=False)
class Handshake:
    """The handshake initiations to one client."""

    peer: Peer  # with the endpoint to send to, and the keepalive that it gets afterward
    is_repeated: bool = True
    announces: bool = False  # whether to send the gratuitous ARP with the first initiation
    attempts: int = 0
    number: int = 0  # sequence number of the last attempt, across all clients
    sent_s: float = 0.0


class Window:
    """Counts the unfinished handshakes, and computes how many are allowed."""

    def __init__(self) -> None:
        self._unfinished: deque[tuple[int, float]] = deque()  # the sequence number and time of each initiation
        self._ended_s: deque[float] = deque(maxlen=WINDOW_MAX)  # when initiations were answered or overtaken
        self._round_trip_s = RESPONSE_TIMEOUT_S  # the shortest seen. No initiation counts for longer than the timeout.
        self._for_silent = 0
        self._given_up = 0  # the sequence number of the last initiation that timed out
        self.overloaded_until_s = 0.0

    def room(self, now_s: float) -> int:
        """Return how many initiations may be sent now. The result is negative if too many are unfinished."""
        while self._unfinished and now_s >= self._unfinished[0][1] + RESPONSE_TIMEOUT_S:
            self._given_up, _ = self._unfinished.popleft()
            self._for_silent = min(WINDOW_MAX, self._for_silent + 1)
        while self._ended_s and now_s >= self._ended_s[0] + self._round_trip_s:
            self._ended_s.popleft()
        if now_s < self.overloaded_until_s:
            self._ended_s.clear()
            self._for_silent = 0
        in_flight = int(IN_FLIGHT_SHARE * len(self._ended_s))
        return min(WINDOW_MAX, WINDOW_MIN + in_flight + self._for_silent) - len(self._unfinished)

    def note_initiation(self, handshake: Handshake) -> None:
        """Count an initiation that was just sent."""
        self._unfinished.append((handshake.number, handshake.sent_s))

    def note_answer(self, handshake: Handshake, now_s: float) -> None:
        """Finish this handshake and all earlier ones."""
        self._round_trip_s = min(self._round_trip_s, now_s - handshake.sent_s)
        self._for_silent //= 2
        if handshake.number <= self._given_up:
            self._ended_s.append(now_s)
        while self._unfinished and self._unfinished[0][0] <= handshake.number:
            self._unfinished.popleft()
            self._ended_s.append(now_s)


class _Fifo:
    """Handshakes in arrival order. Preferred ones can be taken first."""

    def __init__(self) -> None:
        self.handshakes: OrderedDict[str, Handshake] = OrderedDict()  # by key
        self.preferred: dict[str, Handshake] = {}

    def add(self, handshake: Handshake, *, is_preferred: bool) -> None:
        self.handshakes[handshake.peer.key] = handshake
        if is_preferred:
            self.preferred[handshake.peer.key] = handshake

    def prefer(self, key: str) -> None:
        if key in self.handshakes:
            self.preferred[key] = self.handshakes[key]

    def remove(self, key: str) -> None:
        self.handshakes.pop(key, None)
        self.preferred.pop(key, None)

    def take(self, most: int, *, only_preferred: bool) -> list[Handshake]:
        source = self.preferred if only_preferred else self.handshakes
        taken = list(islice(source.values(), max(0, most)))
        for handshake in taken:
            self.remove(handshake.peer.key)
        return taken


class HandshakeQueue:
    """The queued and unanswered handshakes. Pass each one that you take to `note_sent`, even if sending failed."""

    def __init__(self) -> None:
        self._handshakes: dict[str, Handshake] = {}  # by key
        self._keys_at: dict[str | None, set[str]] = {}  # by endpoint, which a NAT may have reused for several clients
        self._first = _Fifo()
        self._again = _Fifo()
        self._connected: dict[str, Handshake] = {}
        self._timers: list[tuple[float, int, Handshake]] = []  # a heap of the times to retry or give up
        self._senders: set[str] = set()
        self._numbers = count(1)
        self._window = Window()

    @property
    def keys(self) -> Collection[str]:
        """The clients whose handshakes are queued or unanswered."""
        return self._handshakes.keys()

    @property
    def waiting(self) -> Collection[str]:
        """The clients that have not been sent an initiation yet."""
        return self._first.handshakes.keys()

    @property
    def has_repetitions(self) -> bool:
        """Whether any retries are queued."""
        return bool(self._again.handshakes)

    @property
    def next_timer_s(self) -> float:
        """When the next unanswered handshake is retried or given up."""
        return self._timers[0][0] if self._timers else math.inf

    def add(self, handshakes: Iterable[Handshake], *, are_sending: bool = False) -> None:
        """Queue these handshakes. Each replaces any earlier one with the same client."""
        if not self._handshakes:  # Measurements of other clients, or from long ago, do not apply to these.
            self._window = Window()
            self._senders = set()
            self._timers = []
        for handshake in handshakes:
            peer = handshake.peer
            self.remove(peer.key)
            self._handshakes[peer.key] = handshake
            self._keys_at.setdefault(peer.endpoint, set()).add(peer.key)
            self._first.add(handshake, is_preferred=are_sending or peer.endpoint in self._senders)

    def remove(self, key: str) -> None:
        """Cancel the handshake with this client, if there is one."""
        if (handshake := self._handshakes.pop(key, None)) is not None:
            self._first.remove(key)
            self._again.remove(key)
            self._connected.pop(key, None)
            self._keys_at[handshake.peer.endpoint].remove(key)
            if not self._keys_at[handshake.peer.endpoint]:
                del self._keys_at[handshake.peer.endpoint]

    def note_senders(self, endpoints: Collection[str]) -> None:
        """Prefer the clients at these endpoints, including those that are queued later."""
        if len(self._senders) >= SENDERS_MAX:
            self._senders = set()
        self._senders.update(endpoints)
        for endpoint in endpoints:
            for key in self._keys_at.get(endpoint, ()):
                self._first.prefer(key)
                self._again.prefer(key)

    def note_session(self, key: str, now_s: float) -> None:
        """Record that WireGuard now has a session with this client."""
        handshake = self._handshakes.get(key)
        if handshake is not None and handshake.attempts:
            self._window.note_answer(handshake, now_s)
            self.remove(key)
        elif handshake is not None:
            self._connected[key] = handshake

    def note_overload(self, now_s: float) -> None:
        """Record that WireGuard sent a cookie reply."""
        self._window.overloaded_until_s = now_s + UNDER_LOAD_S

    def take_connected(self) -> list[Handshake]:
        """Return the handshakes that need no initiation, because their clients connected while they were queued."""
        taken = list(self._connected.values())
        for handshake in taken:
            self.remove(handshake.peer.key)
        return taken

    def take_first(self, now_s: float) -> list[Handshake]:
        """Return the handshakes whose first initiation should be sent now."""
        return self._take(self._first, now_s, only_senders=False)

    def take_repetitions(self, now_s: float) -> list[Handshake]:
        """Return the handshakes to retry now. While first initiations are queued, only senders get a retry."""
        return self._take(self._again, now_s, only_senders=bool(self.waiting))

    def _take(self, fifo: _Fifo, now_s: float, *, only_senders: bool) -> list[Handshake]:
        room = self._window.room(now_s)
        taken = fifo.take(min(BATCH_MAX, room + SENDERS_RESERVE), only_preferred=True)
        room = min(BATCH_MAX, room) - len(taken)
        if not only_senders and (taken or room >= min(BATCH_MIN, len(fifo.handshakes))):
            taken += fifo.take(room, only_preferred=False)
        return taken

    def note_sent(self, handshakes: Iterable[Handshake], now_s: float) -> None:
        """Record that the initiations for these handshakes were sent, in this order."""
        for handshake in handshakes:
            handshake.attempts += 1
            handshake.number = next(self._numbers)
            handshake.sent_s = now_s
            self._window.note_initiation(handshake)
            heapq.heappush(
                self._timers, (now_s + (_pause_s(handshake) or RESPONSE_TIMEOUT_S), handshake.number, handshake)
            )

    def follow_timers(self, now_s: float) -> list[Handshake]:
        """Queue retries for unanswered handshakes. Give up on those that have none left, and return them."""
        ended = []
        for handshake in self._due(now_s):
            if _pause_s(handshake) is None or handshake.peer.key in self._again.handshakes:
                self.remove(handshake.peer.key)
                ended.append(handshake)
            else:
                self._again.add(handshake, is_preferred=handshake.peer.endpoint in self._senders)
                heapq.heappush(self._timers, (now_s + REKEY_TIMEOUT_S, handshake.number, handshake))
        return ended

    def _due(self, now_s: float) -> Iterator[Handshake]:
        while self._timers and self._timers[0][0] <= now_s:
            _, number, handshake = heapq.heappop(self._timers)
            if handshake.number == number and self._handshakes.get(handshake.peer.key) is handshake:
                yield handshake


def _pause_s(handshake: Handshake) -> float | None:
    """Return the time from the last initiation to the next, or None if there is no next one.

    Each initiation aborts the previous handshake. So the pauses grow, or a client whose round trip is longer than the
    pause could never answer in time.
    """
    after_s = (0.0, *AGAIN_AFTER_S)
    if not handshake.is_repeated or handshake.attempts >= len(after_s):
        return None
    return after_s[handshake.attempts] - after_s[handshake.attempts - 1]
