"""Records when a gateway's gate was shut although it had clients, so that `raftstore status` can tell afterwards.

A paused process sees nothing while its gate is shut. So a closure is computed from the deadline that the gate had, and
not from samples of its state. No promise depends on this file.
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
    """A time in which the gate was shut. One that still lasts ends at the last look."""

    start_ns: int
    end_ns: int


class ClosureLog:
    """The closures of one gate. Any thread may call `summary`."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._closures: deque[Closure] = deque(maxlen=CLOSURES_MAX)
        self._serves_until_ns = 0  # the deadline at the last look, if the gate was open for clients then
        self._is_shut = False  # whether the newest closure still lasts

    def note(self, now_ns: int, deadline_ns: int, *, has_clients: bool) -> None:
        """Record the gate's deadline, at each look and after each move.

        A closure begins when the deadline passes. It ends when the gate opens, when the last client has left, or when
        the gateway shuts the gate on purpose, which makes the deadline 0.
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
            log.warning("the gate of %s was shut for %d ms while it had clients", self._node_id, shut_ms)

    def summary(self, now_ns: int) -> GateClosures:
        """Return the closures of the last hour. Of one that began earlier, only the part in that hour counts."""
        since_ns = now_ns - WINDOW_NS
        recent = [closure for closure in self._closures.copy() if closure.end_ns > since_ns]
        lengths_ms = [(closure.end_ns - max(closure.start_ns, since_ns)) // _NS_PER_MS for closure in recent]
        return {
            "count": len(recent),
            "total_ms": sum(lengths_ms),
            "longest_ms": max(lengths_ms, default=0),
            "last_ago_ms": max(0, now_ns - recent[-1].end_ns) // _NS_PER_MS if recent else None,
        }
