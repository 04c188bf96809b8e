"""Schedules the garbage collections of a node's own process, so that each of them is short.

Python collects when the number of objects has grown. While as many clients leave as arrive, it does not grow, so a
later collection has to visit every handle at once. Here new objects are collected by the clock instead.

A cycle that has survived such a collection can only be freed by a full one, which does visit every handle, and which
Python cannot divide. While that is short, it runs every minute. Otherwise it runs when memory has grown by half, and
at least once a day.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time

from raftstore.system.gc_tuning import COLLECT_AFTER_ALLOCATIONS

YOUNG_INTERVAL_S = 0.25  # how often the objects that are new since the last time are collected
FULL_INTERVAL_MIN_S = 60.0  # how often the process checks whether a full collection is due
FULL_INTERVAL_MAX_S = 86_400.0
FULL_IS_SHORT_S = 0.025  # If the last full collection took less CPU time, the next check finds one due.
FULL_AFTER_GROWTH = 1.5  # It is also due when the number of allocated blocks has grown by this factor.

_YOUNG_GENERATIONS = 1  # the argument of `gc.collect` for generations 0 and 1
_NEVER = 2**31 - 1


class Collector:
    """Decides which garbage collection is due."""

    def __init__(self, now_s: float) -> None:
        self._checked_s = now_s
        self._full_by_s = now_s
        self._blocks_after_full = sys.getallocatedblocks()

    def collect(self, now_s: float) -> None:
        """Run one collection. Call this every YOUNG_INTERVAL_S."""
        if now_s - self._checked_s >= FULL_INTERVAL_MIN_S:
            self._checked_s = now_s
            if now_s >= self._full_by_s or sys.getallocatedblocks() > FULL_AFTER_GROWTH * self._blocks_after_full:
                self._collect_all(now_s)
                return
        gc.collect(_YOUNG_GENERATIONS)

    def _collect_all(self, now_s: float) -> None:
        begun_s = time.thread_time()
        gc.collect()
        was_short = time.thread_time() - begun_s < FULL_IS_SHORT_S
        self._full_by_s = now_s if was_short else now_s + FULL_INTERVAL_MAX_S
        self._blocks_after_full = sys.getallocatedblocks()


async def collect_garbage() -> None:
    """Schedule the collections of the whole process until this is cancelled. A library must not call it."""
    loop = asyncio.get_running_loop()
    collector = Collector(loop.time())
    thresholds = gc.get_threshold()
    gc.set_threshold(COLLECT_AFTER_ALLOCATIONS, 1, _NEVER)  # Python still collects new objects if they come faster.
    try:
        while True:
            await asyncio.sleep(YOUNG_INTERVAL_S)
            collector.collect(loop.time())
    finally:
        gc.set_threshold(*thresholds)
