"""A lock for holders that rarely wait.

Once tasks queue for an `asyncio.Lock`, only one of them gets it in each iteration of the event loop. Their operations
then share no log entries, which can double the CPU time of a drain at every node.
"""

import asyncio
from collections import deque
from itertools import islice

from raftstore.system import throttle


class BatchLock:
    """Tasks get it in order, and as many in one iteration as a `Throttle` lets pass. Only one event loop uses it."""

    def __init__(self) -> None:
        self._is_held = False
        self._line: deque[asyncio.Event] = deque()

    async def __aenter__(self) -> None:
        if self._is_held or self._line:
            await self._wait_until_first()
        self._is_held = True

    async def __aexit__(self, *_exception: object) -> None:
        self._is_held = False
        self._wake_batch()

    async def _wait_until_first(self) -> None:
        woken = asyncio.Event()
        self._line.append(woken)
        try:
            while self._is_held or self._line[0] is not woken:
                woken.clear()
                await woken.wait()
        except asyncio.CancelledError:
            self._line.remove(woken)
            self._wake_batch()
            raise
        self._line.popleft()

    def _wake_batch(self) -> None:
        """Those that find the lock held again keep their places."""
        if not self._is_held:
            for woken in islice(self._line, throttle.THROTTLE_STARTS_MAX):
                woken.set()
