"""Measures the longest pause of an event loop, and the longest garbage collection in its process."""

import asyncio
import gc
import threading
import time
from collections import defaultdict
from collections.abc import Mapping

TICK_S = 0.005  # A pause can be overstated by this much. More ticks would take the GIL from other threads too often.


class PauseWatch:
    """Watches a loop from its creation until `end`. The loop may run in another thread.

    A pause is the wall-clock time between two ticks of a timer on that loop. So it includes garbage collection, and
    waiting for the GIL or a CPU. It is also measured in the CPU time of the loop's thread, which other load on the
    machine does not stretch. Its *work* is that CPU time without the garbage collections on this thread.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._is_watching = True
        self._ticked_s = time.monotonic()
        self._collecting_since_s = self._ticked_s
        self._longest_s = 0.0
        self._longest_cpu_s = 0.0
        self._longest_collection_s = 0.0
        self._longest_work_cpu_s = 0.0
        self._longest_collection_cpu_s = 0.0
        self._collecting_since_cpu_s = 0.0
        self._collected_cpu_s: defaultdict[int, float] = defaultdict(float)  # by thread, since the last tick
        gc.callbacks.append(self._collected)
        loop.call_soon_threadsafe(lambda: self._tick(time.thread_time()))

    def end(self) -> dict[str, float]:
        """Stop watching, and return the results. A pause that has not ended yet counts too."""
        self._is_watching = False
        gc.callbacks.remove(self._collected)
        unfinished_s = time.monotonic() - self._ticked_s
        return {
            "pause_ms": max(self._longest_s, unfinished_s) * 1_000,
            "pause_cpu_ms": self._longest_cpu_s * 1_000,
            "work_cpu_ms": self._longest_work_cpu_s * 1_000,
            "collection_ms": self._longest_collection_s * 1_000,
            "collection_cpu_ms": self._longest_collection_cpu_s * 1_000,
        }

    def _tick(self, previous_cpu_s: float) -> None:
        now_s = time.monotonic()
        now_cpu_s = time.thread_time()
        self._longest_s = max(self._longest_s, now_s - self._ticked_s)
        self._longest_cpu_s = max(self._longest_cpu_s, now_cpu_s - previous_cpu_s)
        work_cpu_s = now_cpu_s - previous_cpu_s - self._collected_cpu_s.pop(threading.get_ident(), 0.0)
        self._longest_work_cpu_s = max(self._longest_work_cpu_s, work_cpu_s)
        self._ticked_s = now_s
        if self._is_watching:
            self._loop.call_later(TICK_S, self._tick, now_cpu_s)

    def _collected(self, phase: str, _info: Mapping[str, int]) -> None:
        if phase == "start":
            self._collecting_since_s = time.monotonic()
            self._collecting_since_cpu_s = time.thread_time()
            return
        self._longest_collection_s = max(self._longest_collection_s, time.monotonic() - self._collecting_since_s)
        cpu_s = time.thread_time() - self._collecting_since_cpu_s
        self._longest_collection_cpu_s = max(self._longest_collection_cpu_s, cpu_s)
        self._collected_cpu_s[threading.get_ident()] += cpu_s
