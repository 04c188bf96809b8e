"""Lets the plain callbacks of the blocking classes use libraries that refuse to run inside an event loop.

All callbacks start from the loop of a callback thread, which keeps them in order. That loop cannot advance while a
plain function runs, so it is safe to hide it until the function returns.
"""

import asyncio
import contextlib
import inspect
from collections.abc import Callable, Iterator
from typing import Any

from raftstore.protocol import ops

HIDE_LOOP = ops.Flag("hide_loop")


class PlainCallback:
    """Calls a function with the event loop hidden."""

    def __init__(self, function: Callable[..., object]) -> None:
        self.function = function

    def __call__(self, *arguments: object) -> object:
        with _loop_hidden():
            return self.function(*arguments)


def wrapped_if_plain(callback: Callable[..., object] | None, hide_loop: bool) -> Callable[..., Any] | None:
    """Return what a blocking class registers for this callback. What is not callable is left for `checked`."""
    if not hide_loop or not callable(callback) or is_async(callback):
        return callback
    return PlainCallback(callback)


def is_async(callback: Callable[..., object]) -> bool:
    """Return whether the callback is an `async def`."""
    try:
        return inspect.iscoroutinefunction(callback)
    except TypeError:  # `inspect` takes a mock with a function's spec for a function.
        return False


@contextlib.contextmanager
def _loop_hidden() -> Iterator[None]:
    """Let this thread appear to run no event loop. These are the functions that asyncio offers to other loops."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    if task is not None:  # A thread has one current task, which would keep `asyncio.run` out.
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(loop, task)
