"""Decides how many releases a stop or a drain requests from one worker, and how long it waits for them.

A `release` event ends its handle at once, and the node cannot see when the callback starts. A worker that runs its
callbacks one by one would therefore leave a thousand clients unserved, and their hand-overs would wait in the same
queue. So such a worker gets only about as many requests as it has just answered, and serves its other clients
meanwhile. A worker that answers out of order, or after a pause, may run many callbacks at once, and gets more.

A wrong guess costs only time. No session is given up before its worker has answered, or has missed its deadline.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque
from contextlib import suppress

from raftstore.store.node.intake.batch_lock import BatchLock
from raftstore.store.node.intake.bridge import settle
from raftstore.store.node.serving import dispatch
from raftstore.system.clock import Clock

WINDOW_MIN = 8  # How many unanswered requests any worker may have.
WINDOW_MAX = 256  # How many it may have at most. A `WorkerHost` runs no more callbacks at once.
WINDOW_S = 0.5  # A worker that answers in order also gets as many requests as it has answered in this time.
WINDOW_PAUSE_S = 0.25  # After a pause this long, a worker gets WINDOW_MAX.

_NS_PER_S = 1_000_000_000


class ReleaseWindow:
    """The requests of stops and drains to one worker, by handle. Only the node's event loop uses it.

    `silence_max_s` is how long the worker may leave all of them unanswered.
    """

    def __init__(self, clock: Clock, silence_max_s: float) -> None:
        self._now_ns = clock.now_ns
        self._silence_max_s = silence_max_s
        self._line = BatchLock()
        self._open: OrderedDict[int, None] = OrderedDict()  # oldest first
        self._answered_ns: deque[int] = deque(maxlen=WINDOW_MAX)
        self._heard_ns = 0  # the time of the last answer, or of the first request after a time without any
        self._is_in_order = True
        self._newest_handle = 0  # Answers for later handles do not count, because there may be no end to those.
        self._has_changed: asyncio.Future[None] | None = None

    async def enter(self, handle: int, newest_handle: int) -> None:
        """Return when the worker may be asked to release this handle. Call `leave` afterwards in any case."""
        async with self._line:
            while len(self._open) >= self._size():
                await self._wait_for_change()
            if not self._open:
                self._heard_ns = self._now_ns()
            self._open[handle] = None
            self._newest_handle = max(self._newest_handle, newest_handle)

    def leave(self, handle: int) -> None:
        """Make room for another request."""
        self._open.pop(handle, None)
        if self._has_changed is not None:
            settle(self._has_changed, None)

    def __contains__(self, handle: int) -> bool:
        return handle in self._open

    def note_answer(self, handle: int, *, is_failure: bool) -> None:
        """Record any answer of the worker. A failure after a long silence is its own timeout, and no progress."""
        if not self._open or handle > self._newest_handle:
            return
        if not is_failure or self._silent_s() < dispatch.RELEASE_MAX_S / 2:
            self._heard_ns = self._now_ns()
        if handle in self._open:
            self._is_in_order = handle == next(iter(self._open))
            self._answered_ns.append(self._now_ns())
            self.leave(handle)

    def left_s(self, asked_ns: int) -> float:
        """Return how much longer the node waits for a request that it made at that time."""
        own_s = dispatch.RELEASE_MAX_S - (self._now_ns() - asked_ns) / _NS_PER_S
        return max(own_s, self._silence_max_s - self._silent_s())

    def _silent_s(self) -> float:
        return (self._now_ns() - self._heard_ns) / _NS_PER_S

    def _size(self) -> float:
        silent_s = self._silent_s()
        if silent_s >= 2 * WINDOW_PAUSE_S:  # The callbacks may hang, and then the requests should time out together.
            return float("inf")
        if silent_s >= WINDOW_PAUSE_S or not self._is_in_order:
            return WINDOW_MAX
        oldest_ns = self._now_ns() - WINDOW_S * _NS_PER_S
        while self._answered_ns and self._answered_ns[0] < oldest_ns:
            self._answered_ns.popleft()
        return min(WINDOW_MAX, WINDOW_MIN + len(self._answered_ns))

    async def _wait_for_change(self) -> None:
        self._has_changed = asyncio.get_running_loop().create_future()
        with suppress(TimeoutError):
            async with asyncio.timeout(WINDOW_PAUSE_S):
                await self._has_changed
