"""Remembers when each client last logged in or reconnected at any host of the cluster.

A worker can then tell whether a request that it has held for long was overtaken. The session does not show that,
because saves, moves and takeovers change it too. No guarantee depends on this, so it is neither stored nor replicated.
"""

from collections.abc import Sequence

from raftstore.ownership.events import EVENT_CODES, FIELDS, Event
from raftstore.protocol import ops
from raftstore.system.clock import Clock

# For at least this long, a node with workers remembers that a client has connected, and at most twice as long.
CONNECTS_KEPT_MS = 120_000

_CONNECTS = frozenset(number for number, op in ops.BY_NUMBER.items() if op.connects)
_KIND_AT, _SESSION_AT, _OP_AT = map(FIELDS.index, ("event", "session_id", "op"))


class RecentConnects:
    """Only the node's event loop uses it."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._current: dict[str, int] = {}  # by session, when this node applied its last connect
        self._previous: dict[str, int] = {}
        self._current_since_ms = 0

    def note(self, events: Sequence[Event]) -> None:
        """Take the events of an entry that was just applied."""
        now_ms = self._now_ms()
        if now_ms - self._current_since_ms >= CONNECTS_KEPT_MS:
            self._previous, self._current = self._current, {}
            self._current_since_ms = now_ms
        for event in events:
            if event[_OP_AT] in _CONNECTS and event[_KIND_AT] != EVENT_CODES["Refused"]:
                self._current[event[_SESSION_AT]] = now_ms

    def age_ms(self, session_id: str) -> int | None:
        """Return how long ago the session's client connected, or None if this node has not seen that lately."""
        at_ms = self._current.get(session_id, self._previous.get(session_id))
        return None if at_ms is None else self._now_ms() - at_ms

    def _now_ms(self) -> int:
        return self._clock.now_ns() // 1_000_000
