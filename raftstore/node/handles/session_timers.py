"""One timer for each of very many sessions, on a single timer of the event loop.

The loop would run all of its own timers that are due in one iteration. Each of them is also four objects that the
garbage collector must visit, while it soon stops tracking a tuple of a number and a string.
"""

import asyncio
import heapq
from collections.abc import Callable

from raftstore.system import backlog, throttle
from raftstore.system.clock import Clock

_WAIT_MIN_S = 0.001  # A shorter timer may fire without delay, again and again.

_Timer = tuple[int, str]  # when it is due in nanoseconds, and its session


class SessionTimers:
    """Calls `on_due(session_id)`, earliest first, for a few in each iteration. Only one event loop uses it.

    If `on_due` only queues its work, as many fire in one iteration as a `Backlog` can begin.
    """

    def __init__(self, clock: Clock, on_due: Callable[[str], object], *, only_queues: bool = False) -> None:
        self._only_queues = only_queues
        self._clock = clock
        self._on_due = on_due
        self._timers: dict[str, _Timer] = {}
        self._heap: list[_Timer] = []  # Cancelled timers stay in it until they are the majority.
        self._wake_up: asyncio.Handle | None = None
        self._wake_up_ns = 0

    def set(self, session_id: str, due_ns: int) -> None:
        """Start the session's timer, in place of any earlier one. It never fires before this call returns."""
        if session_id in self._timers:
            self.cancel(session_id)
        timer = self._timers[session_id] = (due_ns, session_id)
        heapq.heappush(self._heap, timer)
        if self._wake_up is None or due_ns < self._wake_up_ns:
            self._plan_wake_up()

    def cancel(self, session_id: str) -> None:
        """Drop the session's timer, if it has one."""
        if self._timers.pop(session_id, None) is None:
            return
        if len(self._heap) > 2 * len(self._timers):
            self._heap = list(self._timers.values())
            heapq.heapify(self._heap)
        if not self._heap:
            self._cancel_wake_up()

    def _plan_wake_up(self) -> None:
        if not self._heap:
            return
        due_ns, _ = self._heap[0]
        if self._wake_up is not None and self._wake_up_ns <= due_ns:
            return
        self._cancel_wake_up()
        loop = asyncio.get_running_loop()
        wait_s = (due_ns - self._clock.now_ns()) / 1e9
        self._wake_up = loop.call_later(max(wait_s, _WAIT_MIN_S) if wait_s > 0 else 0, self._fire_slice)
        self._wake_up_ns = due_ns

    def _cancel_wake_up(self) -> None:
        if self._wake_up is not None:
            self._wake_up.cancel()
            self._wake_up = None

    def _fire_slice(self) -> None:
        self._wake_up = None
        now_ns = self._clock.now_ns()
        try:
            for _ in range(backlog.BACKLOG_WORKERS_MAX if self._only_queues else throttle.THROTTLE_STARTS_MAX):
                if not self._heap or self._heap[0][0] > now_ns:
                    break
                timer = heapq.heappop(self._heap)
                _, session_id = timer
                if self._timers.get(session_id) is timer:
                    del self._timers[session_id]
                    self._on_due(session_id)
        finally:  # One session's problem must not stop the timers of the others.
            self._plan_wake_up()
