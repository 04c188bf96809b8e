"""Paces the snapshot and the old entries that a follower gets while it catches up.

They share one TCP connection with the heartbeats. At 1 Mbit/s a megabyte would hold a heartbeat back for eight seconds.
The follower would lose its leader, and a leader that needs this follower for its majority would step down.

The leader therefore keeps only a *window* of bytes in transit, and adjusts it to the delay that they cause, as TCP
Vegas does. It aims at a full link with a short queue. The delay is measured with the timestamp that each response
echoes, so the follower does nothing for this. Pacing only postpones messages, and has no bearing on safety.

Two things can still hold the heartbeats back:

- **A log entry is never split.** Many simultaneous operations can share one entry, of up to `limits.entry_bytes_max`.
  At 1 Mbit/s, 30 kB hold the heartbeats back for most of the default election timeout. Two entries of half that size
  can do the same, and so can a burst of new entries. The follower then refuses its callers for a moment. If the
  majority depends on that follower, there is also an election, so voters behind such a link need a slower timing.
- **A traffic shaper's burst looks like a fast link.** If the round trip takes 10 ms or more, the leader may then queue
  about as much again as the burst, with the same effect as a large entry.
"""

from collections import deque
from typing import NamedTuple

PIECE_BYTES_MIN = 4 << 10  # Headers would waste too much of the link in smaller messages. No window shrinks further.
PIECES_PER_WINDOW = 4  # so that the link is not idle while a response is on its way
UNMEASURED_BYTES = 512  # the window until the first response, which must measure a link without a queue
NEAR_TRIP_NS = 10_000_000  # A follower with a shorter round trip is near.
# If all round trips have been too long for this long, the route may have changed. The pacer then measures it again.
MEASURE_AGAIN_NS = 1_000_000_000


class Ramp(NamedTuple):
    """How a window opens."""

    first_bytes: int
    growth_max: float  # for each round trip


FAR = Ramp(16 << 10, 2.0)  # as in TCP's slow start. The first window takes 130 ms at 1 Mbit/s.
# A traffic shaper lets a burst pass at full speed, and a window that doubled meanwhile would end up as a long queue.
# Short round trips cost little time, so the window takes more of them to open.
NEAR = Ramp(8 << 10, 1.125)


class Piece(NamedTuple):
    """A message that the connection is still delivering."""

    sent_ns: int
    size_bytes: int
    queue_bytes: int  # what was in transit once it had been sent, including itself
    window_bytes: int  # the window at that time
    is_alone: bool  # whether it is small, and the window was too small for another one


class Pacer:
    """Decides how much one connection may be given. Times are by the leader's clock."""

    def __init__(self) -> None:
        self._window_bytes = UNMEASURED_BYTES
        self._pieces: deque[Piece] = deque()  # bounded by the window
        self._transit_bytes = 0
        self._empty_trip_ns: int | None = None  # the round trip without a queue
        self._slow_since_ns: int | None = None  # since when all round trips have been longer than wanted
        self._emptied_ns = 0  # when the last piece arrived
        self.is_measuring = False  # whether it waits for a heartbeat that has had no piece ahead of it

    @property
    def has_room(self) -> bool:
        """Whether another message may be sent now."""
        return self._transit_bytes < self._window_bytes and not self.is_measuring

    @property
    def piece_bytes(self) -> int:
        """How much the next message should carry at most."""
        return min(self._window_bytes, max(PIECE_BYTES_MIN, self._window_bytes // PIECES_PER_WINDOW))

    def sent(self, size_bytes: int, now_ns: int) -> None:
        """Record that a message with this much data was sent."""
        is_alone = not self._pieces and self._window_bytes == PIECE_BYTES_MIN and size_bytes <= FAR.first_bytes
        self._transit_bytes += size_bytes
        self._pieces.append(Piece(now_ns, size_bytes, self._transit_bytes, self._window_bytes, is_alone))

    def answered(self, sent_ns: int, now_ns: int, *, is_heartbeat: bool, queue_max_ns: int) -> None:
        """Handle the response to a message of `sent_ns`, and aim at a queue that takes `queue_max_ns` to drain.

        A connection keeps the order, so all earlier messages have arrived too. A follower responds to a heartbeat
        without waiting for its disk, which keeps a slow disk from looking like a slow link.
        """
        trip_ns = max(1, now_ns - sent_ns)
        piece = self._remove_arrived(sent_ns, is_heartbeat)
        if self._empty_trip_ns is None:
            self._empty_trip_ns = trip_ns
            self._window_bytes = self._ramp.first_bytes
        # If even a lone piece takes longer, the cause is not a queue of this node. The route may have changed.
        if trip_ns < self._empty_trip_ns or (piece is not None and piece.is_alone):
            self._empty_trip_ns = trip_ns
        if piece is not None:
            self._emptied_ns = now_ns
            self._adjust(piece, trip_ns, self._empty_trip_ns + queue_max_ns)
            self._note_trip(now_ns, is_slow=trip_ns > self._empty_trip_ns + queue_max_ns)
        elif self.is_measuring and is_heartbeat and not self._pieces and sent_ns >= self._emptied_ns:
            self._empty_trip_ns = trip_ns
            self._slow_since_ns = None
            self.is_measuring = False

    def _note_trip(self, now_ns: int, *, is_slow: bool) -> None:
        if not is_slow:
            self._slow_since_ns = None
        elif self._slow_since_ns is None:
            self._slow_since_ns = now_ns
        elif now_ns - self._slow_since_ns >= MEASURE_AGAIN_NS:
            self.is_measuring = True

    def start_over(self) -> None:
        """Return to the first window, because the follower has not accepted what it was sent."""
        self._window_bytes = min(self._window_bytes, self._ramp.first_bytes)

    @property
    def _ramp(self) -> Ramp:
        return NEAR if self._empty_trip_ns is None or self._empty_trip_ns < NEAR_TRIP_NS else FAR

    def _remove_arrived(self, sent_ns: int, is_heartbeat: bool) -> Piece | None:
        """Remove the pieces that a response proves to have arrived, and return the last of them."""
        pieces, piece = self._pieces, None
        while pieces and pieces[0].sent_ns < sent_ns:
            piece = self._remove_oldest()
        # The messages of one step share their timestamp. Its heartbeat goes first, and each piece has its own response.
        if pieces and pieces[0].sent_ns == sent_ns and not is_heartbeat:
            piece = self._remove_oldest()
        return piece

    def _remove_oldest(self) -> Piece:
        piece = self._pieces.popleft()
        self._transit_bytes -= piece.size_bytes
        return piece

    def _adjust(self, piece: Piece, trip_ns: int, wanted_ns: int) -> None:
        """Move the window to what the link delivers in `wanted_ns`. It grows only as far as it has been used."""
        factor = min(wanted_ns / trip_ns, self._ramp.growth_max)
        if factor >= 1:
            # A large entry overshoots the window, which must still open no faster than its ramp.
            grown_bytes = min(piece.queue_bytes * factor, piece.window_bytes * self._ramp.growth_max)
            self._window_bytes = max(self._window_bytes, int(grown_bytes))
            return
        # The pieces of one step may have arrived together, because TLS delivers only whole records.
        queue_bytes = max(other.queue_bytes for other in (piece, *self._pieces) if other.sent_ns == piece.sent_ns)
        # A fraction of a piece lets a whole one pass, so only rounding down shortens the queue for sure.
        fitting_bytes = max(1, int(queue_bytes * factor) // PIECE_BYTES_MIN) * PIECE_BYTES_MIN
        self._window_bytes = min(self._window_bytes, fitting_bytes)
