"""Keeps a node from racing with itself for a session.

`attach`, the resume of a session that was moved here, and a takeover may all want the same session at this node. The
machine would let one of them win, so no promise depends on this file. But it would refuse the others, and the audit
trail would show refusals that nobody has caused. So they take turns, and each looks at the session when it has its own.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial


class SessionTurns:
    """A lock for each session, which tasks of all event loops share. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, list[Callable[[], object]]] = {}  # for each turn that is taken, who waits for its end

    @asynccontextmanager
    async def take(self, session_id: str, timeout_s: float | None = None) -> AsyncIterator[None]:
        """Have the turn for this session while the block runs. Raises TimeoutError if it does not come in time."""
        loop = asyncio.get_running_loop()
        async with asyncio.timeout(timeout_s):
            while True:
                has_ended = asyncio.Event()
                with self._lock:
                    if session_id not in self._waiting:
                        self._waiting[session_id] = []
                        break
                    self._waiting[session_id].append(partial(loop.call_soon_threadsafe, has_ended.set))
                await has_ended.wait()
        try:
            yield
        finally:
            with self._lock:
                waiting = self._waiting.pop(session_id)
            for wake in waiting:
                with suppress(RuntimeError):  # Its loop is closed.
                    wake()

    def defer(self, session_id: str, callback: Callable[[], object]) -> bool:
        """Call `callback`, on any thread, when the present turn has ended. Returns False if nobody has the turn."""
        with self._lock:
            waiting = self._waiting.get(session_id)
            if waiting is not None:
                waiting.append(callback)
        return waiting is not None
