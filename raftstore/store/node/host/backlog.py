"""Works through sessions in the background, a bounded number at a time."""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable

log = logging.getLogger("raftstore.node")

# A host takes up, renews or releases so many sessions at once. The others wait in line, each of them once.
BACKLOG_WORKERS_MAX = 256


class Backlog:
    """Calls `work(session_id)` for each session that is added, in order. Only the node's event loop uses it."""

    def __init__(self, work: Callable[[str], Awaitable[object]]) -> None:
        self._work = work
        self._waiting: OrderedDict[str, None] = OrderedDict()
        self._workers: dict[asyncio.Task[None] | None, None] = {}  # A dict keeps their order, for the simulator.

    @property
    def is_idle(self) -> bool:
        """Whether all work is done."""
        return not self._workers

    def add(self, session_id: str) -> None:
        """Queue a session, unless it is queued already."""
        self._waiting[session_id] = None
        if len(self._workers) < BACKLOG_WORKERS_MAX:
            self._workers[asyncio.get_running_loop().create_task(self._run())] = None

    def cancel(self) -> None:
        """Drop the queue and cancel the work in progress."""
        self._waiting.clear()
        workers, self._workers = self._workers, {}
        for worker in filter(None, workers):
            worker.cancel()

    async def _run(self) -> None:
        try:
            while self._waiting:
                session_id, _ = self._waiting.popitem(last=False)
                try:
                    await self._work(session_id)
                except Exception:  # One session's problem must not hold up the others.
                    log.exception("Background work for session %s has failed. The node goes on.", session_id)
        finally:
            self._workers.pop(asyncio.current_task(), None)
