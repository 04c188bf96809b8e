"""Watches the lease of a node under load, and records what delayed the node when a renewal came late.

A *close call* is a renewal that came shortly before the lease expired. A *hold-up* is a time in which one part of the
node stalled. A renewal needs a majority, so the cause of a close call may lie in another process: the trial compares
the notes of all nodes. Times are nanoseconds of CLOCK_BOOTTIME, which all processes of a machine share.
"""

import gc
import heapq
import math
import threading
import time
from collections.abc import Mapping
from typing import Any

from raftstore import Node
from raftstore.system.clock import SystemClock

POLL_S = 0.005
HOLD_UP_MIN_NS = 30_000_000
HOLD_UPS_KEPT = 2_000  # the longest ones for each cause
CLOSE_CALLS_KEPT = 20  # the closest

COLLECTOR = "Python's garbage collector"
PROCESS = "no CPU for the process"  # or for its watching thread, because another one holds the GIL
LOOP = "a busy event loop"
DISK = "a slow write of the log"
CAUSES = (COLLECTOR, PROCESS, LOOP, DISK)  # Each cause can also trigger those after it.


class LeaseWatch:
    """Polls a node's lease from a thread, to see how close it comes to expiring."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._least_ms = math.inf
        self._lost = 0  # sessions for which the node had to stop acting
        self._close_calls: list[tuple[float, int, int]] = []  # a heap of (-milliseconds left, from, until)
        self._hold_ups: dict[str, list[tuple[int, int]]] = {cause: [] for cause in CAUSES}  # heaps of (length, end)
        self._collecting_since_ns = 0
        self._is_probing = False
        self._oldest_write_ns = 0
        node.on_fenced(self._fenced)
        gc.callbacks.append(self._collected)
        threading.Thread(target=self._watch, daemon=True).start()

    def summary(self) -> dict[str, Any]:
        """Return how many milliseconds of the lease were left at worst, and how many sessions were lost to its expiry.

        The first number is negative if a new lease came too late.
        """
        return {"least_ms": self._least_ms, "lost": self._lost}

    def notes(self) -> dict[str, Any]:
        """Return the close calls as (milliseconds left, from, until), and the hold-ups as (cause, from, until)."""
        return {
            "close_calls": [(-negated_ms, since, until) for negated_ms, since, until in list(self._close_calls)],
            "hold_ups": [
                (cause, end - length, end) for cause, heap in self._hold_ups.items() for length, end in list(heap)
            ],
        }

    def _fenced(self, session_id: str, epoch: int, reason: str) -> None:
        self._lost += 1

    def _watch(self) -> None:
        until_ns = self._node.lease_until_ns
        renewed_ns = looked_ns = SystemClock.now_ns()
        while True:
            now_ns = SystemClock.now_ns()
            left_ms = (until_ns - now_ns) / 1e6
            newest_ns = self._node.lease_until_ns or until_ns  # It is 0 once a lease has expired.
            if newest_ns != until_ns:
                _keep_greatest(self._close_calls, (-left_ms, renewed_ns, now_ns), CLOSE_CALLS_KEPT)
                until_ns, renewed_ns = newest_ns, now_ns
            self._least_ms = min(self._least_ms, left_ms)
            self._note(PROCESS, looked_ns)
            looked_ns = now_ns
            self._probe_loop(now_ns)
            self._probe_disk()
            time.sleep(POLL_S)

    def _collected(self, phase: str, info: Mapping[str, int]) -> None:
        if phase == "start":
            self._collecting_since_ns = SystemClock.now_ns()
        else:
            self._note(COLLECTOR, self._collecting_since_ns)

    def _probe_loop(self, now_ns: int) -> None:
        def turned() -> None:
            self._note(LOOP, now_ns)
            self._is_probing = False

        loop = self._node._bridge.loop
        if not self._is_probing and not loop.is_closed():
            self._is_probing = True
            loop.call_soon_threadsafe(turned)

    def _probe_disk(self) -> None:
        try:
            _, oldest_ns = self._node._runtime.persistence._appended[0]
        except IndexError:
            oldest_ns = 0
        if self._oldest_write_ns not in (0, oldest_ns):
            self._note(DISK, self._oldest_write_ns)
        self._oldest_write_ns = oldest_ns

    def _note(self, cause: str, since_ns: int) -> None:
        now_ns = SystemClock.now_ns()
        if now_ns - since_ns >= HOLD_UP_MIN_NS:
            _keep_greatest(self._hold_ups[cause], (now_ns - since_ns, now_ns), HOLD_UPS_KEPT)


def _keep_greatest(heap: list[Any], item: object, count: int) -> None:
    if len(heap) < count:
        heapq.heappush(heap, item)
    else:
        heapq.heappushpop(heap, item)
