"""Records when a gateway's gate was closed while it had clients, so that `raftstore status` can report it.

A paused process cannot observe its gate closing, so closures are computed from the gate's deadline rather than by
sampling its state. No safety guarantee depends on this file.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import NamedTuple

from raftstore.status import GateClosures

WINDOW_NS = 3_600 * 10**9  # how far back the status looks
CLOSURES_MAX = 10_000  # Older ones are forgotten even within the window.

_NS_PER_MS = 1_000_000

log = logging.getLogger("raftstore.gateway")


class Closure(NamedTuple):
    """An interval during which the gate was closed. An ongoing closure ends at the latest check."""

    start_ns: int
    end_ns: int


class ClosureLog:
    """The closures of one gate. Any thread may call `summary`."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._closures: deque[Closure] = deque(maxlen=CLOSURES_MAX)
        self._serves_until_ns = 0  # the deadline at the last check, if the gate was open for clients then
        self._is_shut = False  # whether the newest closure is ongoing

    def note(self, now_ns: int, deadline_ns: int, *, has_clients: bool) -> None:
        """Record the gate's deadline, on each check and whenever it advances.

        A closure starts when the deadline passes. It ends when the gate opens, when the last client has left, or when
        the gateway closes the gate deliberately, which sets the deadline to 0.
        """
        is_open = now_ns < deadline_ns
        if 0 < self._serves_until_ns <= now_ns:
            self._closures.append(Closure(self._serves_until_ns, now_ns))
            self._is_shut = True
        self._serves_until_ns = deadline_ns if is_open and has_clients else 0
        if not self._is_shut:
            return
        closure = self._closures[-1] = self._closures[-1]._replace(end_ns=now_ns)
        if is_open or not has_clients or not deadline_ns:
            self._is_shut = False
            shut_ms = (closure.end_ns - closure.start_ns) // _NS_PER_MS
            log.warning("the gate of %s was closed for %d ms while it had clients", self._node_id, shut_ms)

    def summary(self, now_ns: int) -> GateClosures:
        """Return the closures of the last hour. One that started earlier is clipped to that hour."""
        since_ns = now_ns - WINDOW_NS
        recent = [closure for closure in self._closures.copy() if closure.end_ns > since_ns]
        lengths_ms = [(closure.end_ns - max(closure.start_ns, since_ns)) // _NS_PER_MS for closure in recent]
        return {
            "count": len(recent),
            "total_ms": sum(lengths_ms),
            "longest_ms": max(lengths_ms, default=0),
            "last_ago_ms": max(0, now_ns - recent[-1].end_ns) // _NS_PER_MS if recent else None,
        }
