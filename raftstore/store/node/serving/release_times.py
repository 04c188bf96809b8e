"""Measures the program's `on_release`, so that many releases at once go at its pace. Workers use this module too."""

from __future__ import annotations

import threading
from collections import deque

LEAD_S = 0.2  # A blocking host has as many releases pending as take about this long.
LEAD_MIN = 2  # With fewer, its thread would idle between them.
LEAD_QUICK = 128  # How many it has pending at most, unless its callbacks wait now and then.
RECENT_S = 3.0
RECENT_MAX = 2_048
LONG_WAIT_S = 1.0  # After a wait this long, as many are pending as have finished in RECENT_S.

_NS_PER_S = 1_000_000_000


class ReleaseTimes:
    """The releases that have recently ended. The threads that run callbacks write it, and any thread may read it."""

    def __init__(self) -> None:
        self.finished = 0
        #: How many releases should be pending at a thread that runs them one by one. Their clients are not served, so
        #: that is usually a fraction of a second's work. But if one call takes much longer than the others, it may have
        #: waited for code that polls `is_live`. One such wait serves all handles that have ended, so the number then
        #: follows the rate so far. It grows only if that raises the rate, and is never more than RECENT_S of work.
        self.lead = LEAD_MIN
        self._lock = threading.Lock()
        self._recent_ns: deque[int] = deque(maxlen=RECENT_MAX)
        self._longest_s = 0.0
        self._longest_ended_ns = 0

    def note(self, ended_ns: int, took_s: float) -> None:
        """Record a release that has returned, raised or timed out."""
        oldest_ns = ended_ns - RECENT_S * _NS_PER_S
        with self._lock:
            self.finished += 1
            self._recent_ns.append(ended_ns)
            while self._recent_ns[0] < oldest_ns:
                self._recent_ns.popleft()
            if took_s >= self._longest_s or self._longest_ended_ns < oldest_ns:
                self._longest_s = took_s
                self._longest_ended_ns = ended_ns
            by_duration = LEAD_S / max(took_s, LEAD_S / LEAD_QUICK)
            by_rate = len(self._recent_ns) * min(1.0, (self._longest_s - took_s) / LONG_WAIT_S)
            self.lead = round(max(LEAD_MIN, by_duration, by_rate))
