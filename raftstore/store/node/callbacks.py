"""Calls one kind of the application's callbacks, whether they are plain functions or have something to await.

What a callback returns to await runs as a task. The node does not wait for one task before it tells the next news.
Otherwise a slow `on_assigned` would hold up `on_fenced`, and the application would go on to act for a lost session.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from raftstore.errors import InvalidArgument

log = logging.getLogger("raftstore.callbacks")

Callback = TypeVar("Callback", bound=Callable[..., object])
FAILED = "A callback of your program has raised an error. The node goes on."


def checked(callback: Callback) -> Callback:
    """Return the callback. Raises InvalidArgument if a call would not run it."""
    if not callable(callback):
        raise InvalidArgument("callback", f"must be a function, and not {type(callback).__name__}; do not call it here")
    if inspect.isgeneratorfunction(callback) or inspect.isasyncgenfunction(callback):
        raise InvalidArgument("callback", "must not contain `yield`, because a call would not run its body")
    return callback


class Calls:
    """The calls of callbacks that have not ended yet. Only the threads that run callbacks use it."""

    def __init__(self) -> None:
        self._running: set[asyncio.Future[object]] = set()  # The loop itself keeps only weak references to its tasks.
        self._entered: list[object] = []  # the callbacks that have not returned yet

    def call(self, callback: Callable[..., object], *arguments: object) -> object:
        """Return what the callback returns, or a future of it if that must be awaited. An error is logged."""
        self._entered.append(callback)
        try:
            result = callback(*arguments)
        except Exception:  # Whatever this callback does, the others must be called.
            log.exception(FAILED)
            return None
        finally:
            self._entered.pop()
        if not inspect.isawaitable(result):
            return result
        loop = asyncio.get_running_loop()
        if not asyncio.isfuture(result):
            running: asyncio.Future[object] = loop.create_task(_logged(result))
        elif result.get_loop() is loop:
            running = result  # The application has started it, and deals with its errors.
        else:
            return None  # It runs on another loop, which alone can wait for it.
        self._running.add(running)
        running.add_done_callback(self._running.discard)
        return running

    def after_all(self, then: Callable[[], object]) -> None:
        """Call `then` when the calls have ended that are running now, in whatever way.

        It is never called if one of them has not returned yet, because that one is itself waiting for `then`.
        """
        if self._entered:
            return
        if running := [_on_this_loop(call) for call in list(self._running)]:
            asyncio.gather(*running, return_exceptions=True).add_done_callback(lambda _: then())
        else:
            then()


def _on_this_loop(call: asyncio.Future[object]) -> asyncio.Future[Any]:
    """Return a future of the running loop that ends with the call, which may run on another thread for callbacks."""
    if call.get_loop() is asyncio.get_running_loop():
        return call
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.wait([call]), call.get_loop()))


async def _logged(work: Awaitable[object]) -> object:
    try:
        return await work
    except Exception:
        log.exception(FAILED)
        return None
