"""Measures the program's `on_release`, so that many releases at once go at its pace. Workers use this module too."""

from __future__ import annotations

import threading
from collections import deque
from itertools import islice
from statistics import median_low

LEAD_S = 0.2  # A blocking host has as many releases pending as take this long, beyond the longest recent one.
LEAD_MIN = 2  # With fewer, its thread would idle between them.
LEAD_GROWTH = 128  # By how many they may exceed the releases that have recently finished.
RECENT_S = 3.0
RECENT_MAX = 2_048
SAMPLES = 15  # how many of the latest releases tell how long a typical one takes

_NS_PER_S = 1_000_000_000
_SHORTEST_S = 1e-6


class ReleaseTimes:
    """The releases that have recently ended. The threads that run callbacks write it, and any thread may read it."""

    def __init__(self) -> None:
        self.finished = 0
        #: How many releases should be pending at a thread that runs them one by one. Their clients are not served, so
        #: it is small for a callback that is always slow. It is large if only a few calls are, because those may wait
        #: for code that polls `is_live`, and one wait then serves all handles that have ended.
        self.lead = LEAD_MIN
        self._lock = threading.Lock()
        self._recent: deque[tuple[int, float]] = deque(maxlen=RECENT_MAX)  # when each ended, and how long it took
        self._longest = (0, 0.0)

    @property
    def finished_recently(self) -> int:
        """How many releases finished in the RECENT_S up to the last one."""
        return len(self._recent)

    def note(self, ended_ns: int, took_s: float) -> None:
        """Record a release that has returned, raised or timed out."""
        oldest_ns = ended_ns - RECENT_S * _NS_PER_S
        with self._lock:
            self.finished += 1
            self._recent.append((ended_ns, took_s))
            while self._recent[0][0] < oldest_ns:
                self._recent.popleft()
            if took_s >= self._longest[1] or self._longest[0] < oldest_ns:
                self._longest = (ended_ns, took_s)
            typical_s = median_low(one_s for _, one_s in islice(reversed(self._recent), SAMPLES))
            wanted = int((LEAD_S + self._longest[1]) / max(typical_s, _SHORTEST_S))
            self.lead = max(LEAD_MIN, min(wanted, LEAD_GROWTH + len(self._recent)))
