"""Work that continues without its caller: background tasks, and waits that may be cancelled."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar, copy_context
from functools import partial
from typing import Any
from weakref import ref

from raftstore.system.bridge import settle

_may_cancel_protected = ContextVar("raftstore_may_cancel_protected", default=False)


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


def start_protected(work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    """Run `work` as a task that can be canceled only through `despite_protection`. It must end by itself.

    Many programs cancel all tasks of their loop when they shut down, and so does `asyncio.run`. They then wait for this
    one instead. `asyncio.timeout` cannot cancel it either, so use `moving_timeout` inside.
    """
    task = asyncio.create_task(work)
    # A subclass would bypass the loop's task factory, and a strong reference would form a cycle.
    task.cancel = partial(_cancel_if_allowed, ref(task))  # type: ignore[method-assign]
    return task


def _cancel_if_allowed(protected: ref[asyncio.Task[None]], msg: object = None) -> bool:
    task = protected()
    return task is not None and _may_cancel_protected.get() and type(task).cancel(task, msg)


def despite_protection(cancel: Callable[[], object]) -> None:
    """Call `cancel`. It may cancel a protected task, and so may a callback that it schedules."""
    context = copy_context()
    context.run(_may_cancel_protected.set, True)
    context.run(cancel)


async def shielded[T](work: asyncio.Future[T]) -> T:
    """Return the result of `work`. If the caller is cancelled, `work` continues, and its error is left to its owner.

    `asyncio.shield` passes such an error to the loop's exception handler, even if the owner handles it. That would
    log a traceback for an expected failure, or stop a program that treats those as fatal.
    """
    await wait_done(work)
    return work.result()


async def wait_done(work: asyncio.Future[Any], within_s: float | None = None) -> None:
    """Wait until `work` is done, without ever cancelling it. Raises TimeoutError if that takes longer than `within_s`.

    Each release waits here, and `asyncio.wait` inside `asyncio.timeout` costs several times as much.
    """
    if work.done():
        return
    loop = work.get_loop()
    woken: asyncio.Future[object] = loop.create_future()
    wake = partial(settle, woken)
    work.add_done_callback(wake)
    timer = None if within_s is None else loop.call_later(within_s, wake, None)
    try:
        await woken
    finally:
        work.remove_done_callback(wake)
        if timer is not None:
            timer.cancel()
    if not work.done():
        raise TimeoutError
