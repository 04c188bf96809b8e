"""Decides which clients get a handshake initiation next. It has no socket and no clock.

With 128 handshake messages in its queue, `wireguard-go` assumes an attack, and the kernel's WireGuard does with 512. It
then drops responses and sends cookie replies, so that each of those clients waits another five seconds. Therefore the
number of unfinished handshakes is limited. One is finished when WireGuard *sends* in the new session, because a
response that has merely arrived may still be in that queue.

**The window** is `WINDOW_MIN`, and grows for the calls that burden only the network:

- by as many calls as have ended within the shortest round trip, because so many are under way at this pace;
- by the calls that nobody has answered within `RESPONSE_TIMEOUT_S`. Each answer halves this part.

It does not grow while WireGuard sends cookie replies, because the silence is then not that of the clients.

**A silent client gives its place up** as soon as a later call is answered. WireGuard works in order, so that client's
response is not in its queue. So near clients make room while far ones are still under way. That
relies on WireGuard handling a response about as fast as it makes an initiation, and both take two X25519 operations.

**Clients that are sending** go first, and have some places beyond the window.
"""

from __future__ import annotations

import heapq
import math
from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from itertools import count, islice

from raftstore.wireguard.kernel.device import AGAIN_AFTER_S, Peer

WINDOW_MIN = 96  # So many handshakes may always be unfinished. Further calls wait, one for each client at most.
WINDOW_MAX = 2_048  # The window grows no further. That is 8,000 calls a second if nobody answers.
IN_FLIGHT_SHARE = 0.9  # The window counts on so many of the calls that should be under way, since they come in bursts.
SENDERS_RESERVE = 16  # further unfinished handshakes with clients that are sending
BATCH_MAX = 96  # in one command, so that even a wide window sends no burst
BATCH_MIN = 32  # While more calls wait, no command is spent on fewer, except for clients that are sending.
RESPONSE_TIMEOUT_S = 0.25  # After this time an unanswered call leaves the window.
UNDER_LOAD_S = 1.0  # For so long WireGuard goes on with cookie replies after its queue was too long.
REKEY_TIMEOUT_S = 5.0  # WireGuard repeats an initiation after so long. A repetition that still waits is dropped.
SENDERS_MAX = 32_768  # So many senders are remembered. Then the list begins anew.


@dataclass(slots=True, eq=False)
class Handshake:
    """The handshake initiations to one client."""

    peer: Peer  # with the endpoint for the call, and the keepalive that it has afterwards
    is_repeated: bool = True
    announces: bool = False  # whether the gratuitous ARP goes out with the first initiation
    attempts: int = 0
    number: int = 0  # of the last attempt, among those to all clients
    sent_s: float = 0.0


class Window:
    """Counts the unfinished handshakes, and knows how many there may be."""

    def __init__(self) -> None:
        self._unfinished: deque[tuple[int, float]] = deque()  # the number and the time of each call
        self._ended_s: deque[float] = deque(maxlen=WINDOW_MAX)  # when calls were answered or overtaken
        self._round_trip_s = RESPONSE_TIMEOUT_S  # the shortest. No call counts for longer.
        self._for_silent = 0
        self._given_up = 0  # the number of the last call that has outlasted the patience
        self.overloaded_until_s = 0.0

    def room(self, now_s: float) -> int:
        """Return how many calls may begin now. That is negative if there are too many."""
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
        """Count a call that has just left."""
        self._unfinished.append((handshake.number, handshake.sent_s))

    def note_answer(self, handshake: Handshake, now_s: float) -> None:
        """End this call and all earlier ones."""
        self._round_trip_s = min(self._round_trip_s, now_s - handshake.sent_s)
        self._for_silent //= 2
        if handshake.number <= self._given_up:
            self._ended_s.append(now_s)
        while self._unfinished and self._unfinished[0][0] <= handshake.number:
            self._unfinished.popleft()
            self._ended_s.append(now_s)


class _Fifo:
    """Calls in the order of their arrival. The preferred ones among them can be taken first."""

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
    """The calls that wait or are unanswered. Give each call that is taken to `note_sent`, even if it has failed."""

    def __init__(self) -> None:
        self._handshakes: dict[str, Handshake] = {}  # by key
        self._keys_at: dict[str | None, set[str]] = {}  # by endpoint. A NAT may have given one to several in turn.
        self._first = _Fifo()
        self._again = _Fifo()
        self._connected: dict[str, Handshake] = {}
        self._timers: list[tuple[float, int, Handshake]] = []  # a heap that tells when a call is repeated or ends
        self._senders: set[str] = set()
        self._numbers = count(1)
        self._window = Window()

    @property
    def keys(self) -> Collection[str]:
        """The clients whose calls wait or are unanswered."""
        return self._handshakes.keys()

    @property
    def waiting(self) -> Collection[str]:
        """The clients that have had no initiation yet."""
        return self._first.handshakes.keys()

    @property
    def has_repetitions(self) -> bool:
        """Whether some calls wait for their repetition."""
        return bool(self._again.handshakes)

    @property
    def next_timer_s(self) -> float:
        """When the next unanswered call is repeated or ends."""
        return self._timers[0][0] if self._timers else math.inf

    def add(self, handshakes: Iterable[Handshake], *, are_sending: bool = False) -> None:
        """Let these calls wait. Each replaces an earlier one to the same client."""
        if not self._handshakes:  # What was learnt about other clients, or long ago, says nothing about these.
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
        """End the call to this client, if there is one."""
        if (handshake := self._handshakes.pop(key, None)) is not None:
            self._first.remove(key)
            self._again.remove(key)
            self._connected.pop(key, None)
            self._keys_at[handshake.peer.endpoint].remove(key)
            if not self._keys_at[handshake.peer.endpoint]:
                del self._keys_at[handshake.peer.endpoint]

    def note_senders(self, endpoints: Collection[str]) -> None:
        """Prefer the clients at these endpoints, also those whose calls come later."""
        if len(self._senders) >= SENDERS_MAX:
            self._senders = set()
        self._senders.update(endpoints)
        for endpoint in endpoints:
            for key in self._keys_at.get(endpoint, ()):
                self._first.prefer(key)
                self._again.prefer(key)

    def note_session(self, key: str, now_s: float) -> None:
        """Take note that WireGuard has a session with this client now."""
        handshake = self._handshakes.get(key)
        if handshake is not None and handshake.attempts:
            self._window.note_answer(handshake, now_s)
            self.remove(key)
        elif handshake is not None:
            self._connected[key] = handshake

    def note_overload(self, now_s: float) -> None:
        """Take note that WireGuard has sent a cookie reply."""
        self._window.overloaded_until_s = now_s + UNDER_LOAD_S

    def take_connected(self) -> list[Handshake]:
        """Return the calls that need no initiation, because their clients have got a session while they waited."""
        taken = list(self._connected.values())
        for handshake in taken:
            self.remove(handshake.peer.key)
        return taken

    def take_first(self, now_s: float) -> list[Handshake]:
        """Return the calls whose first initiation leaves now."""
        return self._take(self._first, now_s, only_senders=False)

    def take_repetitions(self, now_s: float) -> list[Handshake]:
        """Return the calls that are repeated now. Only clients that are sending get that while first calls wait."""
        return self._take(self._again, now_s, only_senders=bool(self.waiting))

    def _take(self, fifo: _Fifo, now_s: float, *, only_senders: bool) -> list[Handshake]:
        room = self._window.room(now_s)
        taken = fifo.take(min(BATCH_MAX, room + SENDERS_RESERVE), only_preferred=True)
        room = min(BATCH_MAX, room) - len(taken)
        if not only_senders and (taken or room >= min(BATCH_MIN, len(fifo.handshakes))):
            taken += fifo.take(room, only_preferred=False)
        return taken

    def note_sent(self, handshakes: Iterable[Handshake], now_s: float) -> None:
        """Take note that the initiations of these calls have left, in this order."""
        for handshake in handshakes:
            handshake.attempts += 1
            handshake.number = next(self._numbers)
            handshake.sent_s = now_s
            self._window.note_initiation(handshake)
            heapq.heappush(
                self._timers, (now_s + (_pause_s(handshake) or RESPONSE_TIMEOUT_S), handshake.number, handshake)
            )

    def follow_timers(self, now_s: float) -> list[Handshake]:
        """Let unanswered calls wait for their repetition. End those that get none, and return them."""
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
    """Return the time from the last initiation until the next, or None if there is none.

    Each initiation breaks off the handshake before it. So the pauses grow, or a client whose round trip is longer than
    the pause could never answer.
    """
    after_s = (0.0, *AGAIN_AFTER_S)
    if not handshake.is_repeated or handshake.attempts >= len(after_s):
        return None
    return after_s[handshake.attempts] - after_s[handshake.attempts - 1]
