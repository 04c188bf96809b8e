"""Queues the requests of one worker, and starts only a few in each iteration of the node's loop.

Each kind has its own queue, so that a confirmation never waits behind new calls. A request waits as its parsed line,
which is far cheaper to keep, and to refuse, than a running call.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import Counter, deque
from collections.abc import Callable
from functools import partial

from raftstore.store.node.host import backlog, slots
from raftstore.system.clock import Clock

WORKER_STARTS_MAX = 32  # How many of a worker's calls of each kind a node starts in one iteration of its event loop.
CROWDED_AGAIN_S = 0.01  # how often queued logins and reconnects check whether the node has room for them

Work = Callable[[], object]


class RequestQueues:
    """For the node's event loop. `is_crowded` returns whether enough of this worker's calls wait for a slot."""

    def __init__(self, clock: Clock, is_crowded: Callable[[], bool]) -> None:
        self._loop = asyncio.get_running_loop()
        self._clock = clock
        self._is_crowded = is_crowded
        self._confirmations: deque[Work] = deque()
        self._writes: deque[Work] = deque()  # those of handles, in the order of their lines
        self._unstarted: Counter[int] = Counter()  # by handle, the writes whose tasks have not run yet
        self._reads: deque[Work] = deque()
        self._binds: list[tuple[int, int, Work, Work]] = []  # a heap, by the time at which each must have started
        self._binds_added = 0
        self._is_scheduled = False
        self._is_polling = False

    def add_confirmation(self, handle: int, confirm: Work) -> None:
        """Queue a `released`. It follows the earlier writes of its handle, because they must still find it."""
        if handle in self._unstarted:
            self._writes.append(partial(self._loop.call_soon, confirm))  # A task takes one iteration to start.
        else:
            self._confirmations.append(confirm)
        self._schedule()

    def add_write(self, handle: int, start: Work) -> None:
        """Queue a save, a close or a logout. Its task must call `note_started`."""
        self._unstarted[handle] += 1
        self._writes.append(start)
        self._schedule()

    def note_started(self, handle: int) -> None:
        """Record that a write of this handle has found it."""
        self._unstarted[handle] -= 1
        if not self._unstarted[handle]:
            del self._unstarted[handle]

    def add_read(self, start: Work) -> None:
        """Queue a `get`."""
        self._reads.append(start)
        self._schedule()

    def add_bind(self, timeout_ms: int, start: Work, refuse: Work) -> None:
        """Queue a login or a reconnect. It is refused if too little of its timeout is left when its turn comes."""
        start_by_ns = self._clock.now_ns() + slots.may_queue_ms(timeout_ms) * 1_000_000
        self._binds_added += 1
        heapq.heappush(self._binds, (start_by_ns, self._binds_added, start, refuse))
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
        shares = (
            (self._confirmations, backlog.SLICE_HANDLES_MAX),
            (self._writes, WORKER_STARTS_MAX),
            (self._reads, WORKER_STARTS_MAX),
        )
        if any(len(queue) > share for queue, share in shares):
            self._schedule()
        for queue, share in shares:
            for _ in range(min(len(queue), share)):
                queue.popleft()()
        if self._binds:
            self._run_some_binds()

    def _run_some_binds(self) -> None:
        now_ns, is_crowded = self._clock.now_ns(), self._is_crowded()
        for _ in range(min(len(self._binds), WORKER_STARTS_MAX)):
            is_late = self._binds[0][0] < now_ns
            if is_crowded and not is_late:
                self._poll_later()
                return
            _, _, start, refuse = heapq.heappop(self._binds)
            (refuse if is_late else start)()
        if self._binds:
            self._schedule()

    def _poll_later(self) -> None:
        def poll() -> None:
            self._is_polling = False
            self._schedule()

        if not self._is_polling:
            self._is_polling = True
            self._loop.call_later(CROWDED_AGAIN_S, poll)
