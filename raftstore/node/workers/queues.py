"""Queues the requests of one worker, and starts only a few in each iteration of the node's loop.

Each kind has its own queue, so that a confirmation never waits behind new calls. A request waits as its parsed line,
which is far cheaper to keep, and to refuse, than a running call.
"""

import asyncio
import heapq
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from raftstore.host import slots
from raftstore.node.calls.call_time import CallTime
from raftstore.system import backlog
from raftstore.system.clock import Clock

WORKER_STARTS_MAX = 32  # How many of a worker's calls of each kind a node starts in one iteration of its event loop.
CROWDED_AGAIN_S = 0.01  # how often queued calls check whether the node has room for them

Work = Callable[[], object]


class _NewCall(NamedTuple):
    start_by_ns: int
    number: int  # keeps the order of calls with the same time
    start: Work
    refuse: Work


class RequestQueues:
    """For the node's event loop. `is_crowded` returns whether enough of this worker's calls wait for a slot."""

    def __init__(self, clock: Clock, is_crowded: Callable[[], bool]) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._is_crowded = is_crowded
        self._confirmations: deque[Work] = deque()
        self._writes: deque[Work] = deque()  # those of handles, in the order of their lines
        self._unstarted: dict[int, int] = {}  # by handle, how many of those writes it has
        self._binds: list[_NewCall] = []  # Both are heaps. Binds go first, for the reason that `Rank` gives.
        self._reads: list[_NewCall] = []
        self._new_calls_added = 0
        self._is_scheduled = False
        self._is_polling = False

    def add_confirmation(self, handle: int, confirm: Work) -> None:
        """Queue a `released`. It follows the earlier writes of its handle, because they must still find it."""
        (self._writes if handle in self._unstarted else self._confirmations).append(confirm)
        self._schedule()

    def add_write(self, handle: int, start: Work) -> None:
        """Queue a write of this handle. `start` must take its first step, and call `note_started`."""
        self._unstarted[handle] = self._unstarted.get(handle, 0) + 1
        self._writes.append(start)
        self._schedule()

    def note_started(self, handle: int) -> None:
        """Record that a write of this handle has found it."""
        self._unstarted[handle] -= 1
        if not self._unstarted[handle]:
            del self._unstarted[handle]

    def add_new_call(self, time: CallTime, start: Work, refuse: Work, *, is_read: bool) -> None:
        """Queue a login, a reconnect or a `get`. It is refused if too little of its timeout is left at its turn."""
        start_by_ns = time.until_ns - (time.timeout_ms - slots.may_queue_ms(time.timeout_ms)) * 1_000_000
        self._new_calls_added += 1
        call = _NewCall(start_by_ns, self._new_calls_added, start, refuse)
        heapq.heappush(self._reads if is_read else self._binds, call)
        self._schedule()

    def drop_new_calls(self) -> None:
        """Drop the calls whose results no one would get, because the worker has disconnected."""
        self._reads.clear()
        self._binds.clear()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._run_some)

    def _run_some(self) -> None:
        self._is_scheduled = False
        # A worker runs that many callbacks at once. After a pause, their confirmations must precede their timeouts.
        shares = ((self._confirmations, backlog.BACKLOG_WORKERS_MAX), (self._writes, WORKER_STARTS_MAX))
        if any(len(queue) > share for queue, share in shares):
            self._schedule()
        for queue, share in shares:
            for _ in range(min(len(queue), share)):
                queue.popleft()()
        if self._binds or self._reads:
            is_crowded = self._is_crowded()
            self._run_new_calls(self._binds, may_start=not is_crowded)
            self._run_new_calls(self._reads, may_start=not is_crowded and not self._binds)

    def _run_new_calls(self, heap: list[_NewCall], *, may_start: bool) -> None:
        now_ns = self._clock.now_ns()
        for _ in range(min(len(heap), WORKER_STARTS_MAX)):
            is_late = heap[0].start_by_ns < now_ns
            if not may_start and not is_late:
                self._poll_later()
                return
            call = heapq.heappop(heap)
            (call.refuse if is_late else call.start)()
        if heap:
            self._schedule()

    def _poll_later(self) -> None:
        def poll() -> None:
            self._is_polling = False
            self._schedule()

        if not self._is_polling:
            self._is_polling = True
            self._loop.call_later(CROWDED_AGAIN_S, poll)
