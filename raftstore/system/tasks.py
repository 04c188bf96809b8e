"""Work that continues without its caller: background tasks, and waits that may be cancelled."""

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any


class TaskSet:
    """Keeps tasks until they end, because the event loop holds only weak references to them."""

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(self._tasks)

    def start(self, work: Coroutine[Any, Any, object]) -> None:
        """Run `work` as a task on the running loop."""
        self.add(asyncio.get_running_loop().create_task(work))

    def add(self, task: asyncio.Task[Any]) -> None:
        """Keep a task that the caller has created."""
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def cancel(self) -> None:
        """Cancel all tasks, and wait until they have ended. Their errors are ignored."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


async def shielded[T](work: asyncio.Future[T]) -> T:
    """Return the result of `work`. If the caller is cancelled, `work` continues, and its error is left to its owner.

    `asyncio.shield` passes such an error to the loop's exception handler, even if the owner handles it. That would
    log a traceback for an expected failure, or stop a program that treats those as fatal.
    """
    if not work.done():
        await asyncio.wait((work,))
    return work.result()
