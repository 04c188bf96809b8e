"""Keeps callbacks from piling up where they run. Workers use this module too, so it must not import the node.

After a failure, thousands of callbacks become due at once. If they all started in one iteration of the application's
loop, it would serve no packet meanwhile. On a thread that runs them one by one, the release that a returning client
needs would wait behind all of them. A `Pacer` therefore lets the application catch up after each few.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from raftstore.store.node.intake.batch_lock import BatchLock
from raftstore.store.node.intake.bridge import settle
from raftstore.store.node.serving import dispatch
from raftstore.system.moving_timeout import moving_timeout
from raftstore.system.tasks import shielded

CALLBACKS_AT_ONCE_MAX = 64  # How many arrivals, or releases, a host starts before it lets the application catch up.
RUNNING_MIN = 16  # How many async releases may start together.
RUNNING_STEP_S = 0.001  # How long it takes until one more of them may run than before.


class Pacer:
    """Paces arrivals. Only one event loop uses it."""

    def __init__(self, dispatcher: dispatch.Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._line = asyncio.Lock()
        self._started = 0

    async def wait(self) -> None:
        """Return when one more callback may be started.

        The wait is bounded, because the application's loop may end without reaching the mark.
        """
        async with self._line:
            if self._started >= CALLBACKS_AT_ONCE_MAX:
                await asyncio.wait((_set_mark(self._dispatcher.after_pending),), timeout=dispatch.RELEASE_MAX_S)
                self._started = 0
            self._started += 1


class ReleasePacer:
    """Paces the releases for which no caller waits, so that the others go first. Only one event loop uses it."""

    def __init__(self, dispatcher: dispatch.Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._line = BatchLock()
        self._started = 0
        self._ramp = _Ramp(dispatcher)
        self._marks: deque[tuple[asyncio.Future[None], int]] = deque()  # each with the time at which it was set

    async def wait(self) -> bool:
        """Return True when one more release may be started, or False if a callback is blocking all others.

        While that lasts, this returns at once, because each release must get to its own timeout.
        """
        async with self._line:
            if self._started >= self._batch_size():
                if not await self._catches_up():
                    return False
                self._started = 0
            if self._dispatcher.threads is None:
                await self._ramp.wait()
            self._started += 1
            return True

    def _batch_size(self) -> int:
        if self._dispatcher.threads is None:  # These callbacks must not block, so a long one holds up no other.
            return CALLBACKS_AT_ONCE_MAX
        return self._dispatcher.release_times.lead // 2

    async def _catches_up(self) -> bool:
        dispatcher = self._dispatcher
        batches_ahead = 0 if dispatcher.threads is None else 1  # That thread would idle while this loop is busy.
        if len(self._marks) <= batches_ahead:
            self._marks.append((_set_mark(dispatcher.after_releases), dispatcher.clock.now_ns()))
        if len(self._marks) <= batches_ahead:
            return True
        mark, marked_ns = self._marks[0]
        left_s = partial(dispatcher.left_to_start_s, marked_ns)
        if not mark.done() and left_s() > 0:
            with suppress(TimeoutError):
                async with moving_timeout(left_s):
                    await shielded(mark)
        if mark.done():
            self._marks.popleft()
        return mark.done()


class _Ramp:
    """Lets the number of async releases that run together grow gradually.

    If a thousand began at once and each made two queries over one connection, none would finish before all had made
    their first, and that cannot be told from a hang.
    """

    def __init__(self, dispatcher: dispatch.Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._used_ns = 0
        self._started = 0  # counted like `ReleaseTimes.finished`
        self._room = RUNNING_MIN

    async def wait(self) -> None:
        """Return when one more release may start. That takes one step at most."""
        dispatcher = self._dispatcher
        begun_ns = dispatcher.clock.now_ns()
        finished = dispatcher.release_times.finished
        if begun_ns - max(self._used_ns, dispatcher.last_release_ns) > dispatch.RELEASE_MAX_S * 1e9:
            self._started = finished
            self._room = RUNNING_MIN
        self._used_ns = begun_ns
        self._started = max(self._started, finished) + 1  # Not all releases come through here.
        if self._started - finished > self._room:
            await asyncio.sleep(RUNNING_STEP_S)
            self._room += max(1, round((dispatcher.clock.now_ns() - begun_ns) / 1e9 / RUNNING_STEP_S))


def _set_mark(after: Callable[[Callable[[], object]], bool]) -> asyncio.Future[None]:
    """Return a future that completes when the pending callbacks have started, or at once if they never will."""
    loop = asyncio.get_running_loop()
    reached: asyncio.Future[None] = loop.create_future()

    def report() -> None:
        with suppress(RuntimeError):  # The host has stopped.
            loop.call_soon_threadsafe(settle, reached, None)

    if not after(report):
        reached.set_result(None)
    return reached
