"""Processes many sessions without holding up the event loop."""

import asyncio
import logging
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable

from raftstore.system.tasks import despite_protection, start_protected
from raftstore.system.throttle import Throttle

log = logging.getLogger("raftstore.node")

# How many sessions a host adopts, renews or releases concurrently. The others are queued, at most once each.
BACKLOG_WORKERS_MAX = 256
SLICE_HANDLES_MAX = 128  # How many handles one step on an event loop goes through. The others wait for the next.


def in_slices[T](handles: Iterable[T]) -> AsyncIterator[T]:
    """Iterate, and let the event loop do its other work after each slice."""
    return _yield_slices(deque(handles))


def run_in_slices[T](handles: Iterable[T], step: Callable[[T], object], then: Callable[[], object]) -> None:
    """Call `step` for each item, and finally `then`. The first slice runs now, and one more in each loop iteration."""
    _run_slice(deque(handles), step, then)


# Both take each item out of the queue. A list might be the last to keep them, and would free all in one iteration.
async def _yield_slices[T](remaining: deque[T]) -> AsyncIterator[T]:
    for count in range(1, len(remaining) + 1):
        yield remaining.popleft()
        if count % SLICE_HANDLES_MAX == 0:
            await asyncio.sleep(0)


def _run_slice[T](remaining: deque[T], step: Callable[[T], object], then: Callable[[], object]) -> None:
    count = min(len(remaining), SLICE_HANDLES_MAX)
    for _ in range(count):
        handle = remaining.popleft()
        try:
            step(handle)
        except Exception:  # One session's problem must not hold up the others.
            log.exception("Background work for session %s failed. The node keeps running.", handle)
    if count == SLICE_HANDLES_MAX:
        asyncio.get_running_loop().call_soon(_run_slice, remaining, step, then)
    else:
        then()


class Backlog[T]:
    """Calls `work(session)` for each session that is added, in order. Only one event loop uses it.

    Many sessions may be in progress, but only a few begin in each iteration of the loop. Work that has a deadline can
    do without that throttle. Work that may run on the program's loop `is_protected` from the program's cancellations.
    """

    def __init__(
        self,
        work: Callable[[T], Awaitable[object]],
        workers_max: int | None = None,
        *,
        is_throttled: bool = True,
        is_protected: bool = False,
    ) -> None:
        self._work = work
        self._workers_max = workers_max
        self._start = start_protected if is_protected else asyncio.create_task
        self._waiting: OrderedDict[T, None] = OrderedDict()
        self._workers: dict[asyncio.Task[None] | None, None] = {}  # A dict keeps their order, for the simulator.
        self._throttle = Throttle() if is_throttled else None

    @property
    def is_idle(self) -> bool:
        """Whether all work is done."""
        return not self._workers

    def is_queued(self, session: T) -> bool:
        """Return whether the session waits for a worker."""
        return session in self._waiting

    def add(self, session: T) -> None:
        """Queue a session, unless it is already queued."""
        self._waiting[session] = None
        if len(self._workers) < (self._workers_max or BACKLOG_WORKERS_MAX):
            self._workers[self._start(self._run())] = None

    def cancel(self) -> None:
        """Drop the queue and cancel the work in progress."""
        self._waiting.clear()
        workers, self._workers = self._workers, {}
        for worker in filter(None, workers):
            despite_protection(worker.cancel)

    async def _run(self) -> None:
        try:
            while self._waiting:
                if self._throttle is not None:
                    await self._throttle.wait()
                if not self._waiting:
                    break
                session, _ = self._waiting.popitem(last=False)
                try:
                    await self._work(session)
                except Exception:  # One session's problem must not hold up the others.
                    log.exception("Background work for session %s failed. The node keeps running.", session)
                await asyncio.sleep(0)  # The work may not have waited for anything.
        finally:
            self._workers.pop(asyncio.current_task(), None)
