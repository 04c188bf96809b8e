"""Runs a data path's handshake initiations in its thread, one step at a time, so that other work gets a turn."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from raftstore.gateway.loops import COMPARE_S, Loops

HANDSHAKES = "the handshakes with its clients"  # their name in the log


class HandshakeLoop:
    """Repeats `step`, which returns what `Handshaker.step` does. Use it from the event loop, except for `wake`."""

    def __init__(self, loops: Loops, step: Callable[[], Awaitable[float | None]]) -> None:
        self._loops = loops
        self._step = step
        self._has_work = asyncio.Event()
        self._pause_s: float | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Start the loop, unless it is already running."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._run())

    def stop(self) -> None:
        """Stop the loop."""
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def wake(self) -> None:
        """Run the next step immediately. Any thread may call this."""
        if (task := self._task) is not None:
            task.get_loop().call_soon_threadsafe(self._has_work.set)

    async def _run(self) -> None:
        while True:
            self._has_work.clear()
            self._pause_s = COMPARE_S  # unless the step succeeds
            await self._loops.attempt(HANDSHAKES, self._take_step)
            await self._pause()

    async def _take_step(self) -> None:
        self._pause_s = await self._step()

    async def _pause(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(self._pause_s):
                await self._has_work.wait()
