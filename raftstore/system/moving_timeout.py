"""A timeout for work whose size is unknown: it moves while the work makes progress."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

from raftstore.system.tasks import despite_protection

_TIMER_STEP_S = 0.001  # A shorter timer may fire without delay, again and again.


@asynccontextmanager
async def moving_timeout(left_s: Callable[[], float]) -> AsyncIterator[None]:
    """Like `asyncio.timeout`, but ask `left_s` again whenever the time seems to be up.

    Progress therefore costs no timer, and any thread may record it. The end can only move later.
    """
    async with asyncio.timeout(None) as timeout:
        watch = _Watch(timeout, left_s)
        try:
            yield
        finally:
            watch.cancel()


class _Watch:
    def __init__(self, timeout: asyncio.Timeout, left_s: Callable[[], float]) -> None:
        self._loop = asyncio.get_running_loop()
        self._timeout = timeout
        self._left_s = left_s
        self._timer = self._loop.call_later(max(0, left_s()), self._check)

    def _check(self) -> None:
        if (wait_s := self._left_s()) >= _TIMER_STEP_S:
            self._timer = self._loop.call_later(wait_s, self._check)
        else:
            despite_protection(partial(self._timeout.reschedule, self._loop.time()))

    def cancel(self) -> None:
        self._timer.cancel()  # This also breaks the cycle between the two.
