"""Remembers when a node's unusual events happened, for its status and its metrics.

The wall clock may be corrected at any time, so the times are kept on the monotonic clock. They are reported as the
current wall time minus their age. A reader that subtracts them from the node's wall time therefore gets the true age.
"""

from collections import deque

from raftstore.status import SecurityEvent
from raftstore.system.clock import Clock

SECURITY_EVENTS_MAX = 256  # how many the status shows. The log has all of them.


class EventLog:
    """The events of one node. Any thread may add one."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._newest: deque[tuple[str, str, int]] = deque(maxlen=SECURITY_EVENTS_MAX)
        self._last_by_kind_ns: dict[str, int] = {}
        self._last_fenced_ns: int | None = None

    def add(self, kind: str, detail: str) -> None:
        """Record an event that happens now."""
        self._last_by_kind_ns[kind] = now_ns = self._clock.now_ns()
        self._newest.append((kind, detail, now_ns))

    def note_fenced(self) -> None:
        """Record an unwanted loss of sessions."""
        self._last_fenced_ns = self._clock.now_ns()

    def newest(self) -> list[SecurityEvent]:
        """Return the newest events, oldest first."""
        offset_ms = self._offset_ms()
        return [
            {"kind": kind, "detail": detail, "wall_ms": at_ns // 1_000_000 + offset_ms}
            for kind, detail, at_ns in self._newest.copy()
        ]

    def last_by_kind_ms(self) -> dict[str, int]:
        """Return the Unix time of the last event of each kind."""
        offset_ms = self._offset_ms()
        return {kind: at_ns // 1_000_000 + offset_ms for kind, at_ns in self._last_by_kind_ns.copy().items()}

    def last_fenced_ms(self) -> int | None:
        """Return the Unix time of the last unwanted loss of sessions, if there was one."""
        return None if self._last_fenced_ns is None else self._last_fenced_ns // 1_000_000 + self._offset_ms()

    def _offset_ms(self) -> int:
        """Return the wall clock's offset from the monotonic clock.

        The wall clock is read first, so a pause between the two readings cannot put an event into the future.
        """
        return self._clock.wall_ms() - self._clock.now_ns() // 1_000_000
