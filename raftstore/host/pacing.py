"""Keeps callbacks from piling up where they run. Workers use this module too, so it must not import the node.

After a failure, thousands of callbacks become due at once. If they all started in one iteration of the application's
loop, it would serve no packet meanwhile. On a thread that runs them one by one, the release that a returning client
needs would wait behind all of them. A `Pacer` therefore lets the application catch up after each few.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial

from raftstore.host import dispatch
from raftstore.system.batch_lock import BatchLock
from raftstore.system.bridge import settle
from raftstore.system.moving_timeout import moving_timeout
from raftstore.system.tasks import shielded

CALLBACKS_AT_ONCE_MAX = 64  # How many arrivals, or releases, a host starts before it lets the application catch up.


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
                await asyncio.wait((_set_mark(self._dispatcher),), timeout=dispatch.RELEASE_MAX_S)
                self._started = 0
            self._started += 1


class ReleasePacer:
    """Paces releases on the application's loop. Only one event loop uses it.

    How many may be open at all is up to a `ReleaseWindow`, which also keeps the queue of a callback thread short.
    """

    def __init__(self, dispatcher: dispatch.Dispatcher) -> None:
        self._dispatcher = dispatcher
        self._line = BatchLock()
        self._started = 0
        self._mark: tuple[asyncio.Future[None], int] | None = None  # with the time at which it was set

    async def wait(self) -> bool:
        """Return True when one more release may be started, or False if the application's loop is blocked.

        While that lasts, this returns at once, because each release must get to its own timeout.
        """
        if self._dispatcher.threads is not None:
            return True
        async with self._line:
            if self._started >= CALLBACKS_AT_ONCE_MAX:
                if not await self._catches_up():
                    return False
                self._started = 0
            self._started += 1
            return True

    @asynccontextmanager
    async def after(self, room: AbstractAsyncContextManager[bool]) -> AsyncIterator[bool]:
        """Enter a window's `room`, and then `wait`. The value is False if either gives that."""
        async with room as has_room:
            yield has_room and await self.wait()

    async def _catches_up(self) -> bool:
        dispatcher = self._dispatcher
        if self._mark is None:
            self._mark = _set_mark(dispatcher), dispatcher.clock.now_ns()
        mark, marked_ns = self._mark
        left_s = partial(dispatcher.left_to_start_s, marked_ns)
        if not mark.done() and left_s() > 0:
            with suppress(TimeoutError):
                async with moving_timeout(left_s):
                    await shielded(mark)
        if mark.done():
            self._mark = None
        return mark.done()


def _set_mark(dispatcher: dispatch.Dispatcher) -> asyncio.Future[None]:
    """Return a future that completes when the pending callbacks have started, or at once if they never will."""
    loop = asyncio.get_running_loop()
    reached: asyncio.Future[None] = loop.create_future()

    def report() -> None:
        with suppress(RuntimeError):  # The host has stopped.
            loop.call_soon_threadsafe(settle, reached, None)

    if not dispatcher.after_pending(report):
        reached.set_result(None)
    return reached
