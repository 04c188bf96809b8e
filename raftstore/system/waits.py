"""Work that usually has nothing to wait for, written once and run without a task until it does.

The work is a generator, which yields what it must wait for, and gets the result back or the error raised. It may also
yield an asynchronous context manager. That is entered, and left when the work has ended.
"""

import asyncio
from collections.abc import Awaitable, Generator
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from typing import Any, cast

from raftstore.system.tasks import TaskSet

type Wait = Awaitable[Any] | AbstractAsyncContextManager[Any]
type Steps[T] = Generator[Wait, Any, T]


def start(steps: Steps[None], tasks: TaskSet) -> None:
    """Take the steps now. At their first wait, if there is one, they become one of these tasks."""
    if (wait := next(steps, None)) is not None:
        tasks.add(asyncio.get_running_loop().create_task(_go_on(steps, wait), eager_start=True))


async def follow[T](steps: Steps[T]) -> T:
    """Take the steps in the caller's task, and return their result."""
    try:
        wait = next(steps)
    except StopIteration as end:
        return cast("T", end.value)
    return await _go_on(steps, wait)


async def _go_on[T](steps: Steps[T], wait: Wait) -> T:
    async with AsyncExitStack() as contexts:
        try:
            while True:
                try:
                    if isinstance(wait, AbstractAsyncContextManager):
                        wait = contexts.enter_async_context(wait)
                    result = await wait
                except BaseException as problem:
                    wait = steps.throw(problem)
                else:
                    wait = steps.send(result)
        except StopIteration as end:
            return cast("T", end.value)
