"""Lets the plain callbacks of the blocking classes use libraries that refuse to run inside an event loop.

All callbacks start from the loop of a callback thread, which keeps them in order. That loop cannot advance while a
plain function runs, so it is safe to hide it until the function returns.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import traceback
from collections.abc import Callable, Iterator
from typing import Any

from raftstore.protocol import ops

log = logging.getLogger("raftstore.callbacks")

HIDE_LOOP = ops.Flag("hide_loop")

# How libraries refuse a running loop. None of them raises a type that we could catch instead.
_REFUSALS = (
    "SynchronousOnlyOperation",  # Django
    "cannot be called from a running event loop",  # asyncio.run
    "Cannot run the event loop while another loop is running",  # run_until_complete
)


class PlainCallback:
    """Calls a function with the event loop hidden, or else logs the remedy once if it fails because of that loop."""

    def __init__(self, function: Callable[..., object], hide_loop: bool) -> None:
        self.function = function
        self._hide_loop = hide_loop
        self._has_advised = False

    def __call__(self, *arguments: object) -> object:
        if self._hide_loop:
            with _loop_hidden():
                return self.function(*arguments)
        try:
            return self.function(*arguments)
        except Exception as problem:
            self._advise(problem)
            raise

    def _advise(self, problem: Exception) -> None:
        if self._has_advised or not _is_refusal_of_loop(problem):
            return
        self._has_advised = True
        log.error(
            "The callback %s failed because it runs inside an event loop. To run it without one, pass hide_loop=True "
            "to your BlockingNode, BlockingSessionHost or BlockingWorkerHost.",
            getattr(self.function, "__qualname__", type(self.function).__name__),
        )


def wrapped_if_plain(callback: Callable[..., object] | None, hide_loop: bool) -> Callable[..., Any] | None:
    """Return what a blocking class registers for this callback. What is not callable is left for `checked`."""
    if not callable(callback) or _is_async(callback):
        return callback
    return PlainCallback(callback, hide_loop)


def _is_async(callback: Callable[..., object]) -> bool:
    try:
        return inspect.iscoroutinefunction(callback)
    except TypeError:  # `inspect` takes a mock with a function's spec for a function.
        return False


def _is_refusal_of_loop(problem: Exception) -> bool:
    """Search the whole traceback, because the program may have raised an error of its own from the refusal."""
    text = "".join(traceback.format_exception(problem))
    return any(refusal in text for refusal in _REFUSALS)


@contextlib.contextmanager
def _loop_hidden() -> Iterator[None]:
    """Let this thread appear to run no event loop. These are the functions that asyncio offers to other loops."""
    loop = asyncio.get_running_loop()
    task = asyncio.current_task()
    if task is not None:  # From Python 3.14 on, a thread has one current task, which would keep `asyncio.run` out.
        asyncio._leave_task(loop, task)
    asyncio._set_running_loop(None)
    try:
        yield
    finally:
        asyncio._set_running_loop(loop)
        if task is not None:
            asyncio._enter_task(loop, task)
