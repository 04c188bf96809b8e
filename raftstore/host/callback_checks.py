"""Calls one kind of application callback, whether it is a plain function or returns an awaitable.

An awaitable that a callback returns runs as a task. The node does not wait for that task before it delivers the next
notification. Otherwise a slow `on_assigned` would delay `on_fenced`, and the application would keep acting for a lost
session.
"""

import asyncio
import inspect
import logging
import warnings
from collections.abc import Awaitable, Callable
from functools import partial
from types import CodeType
from typing import Any

from raftstore.errors import InvalidArgument
from raftstore.host.plain_callbacks import PlainCallback
from raftstore.host.signatures import signature_of
from raftstore.system.log_fields import about
from raftstore.system.stack import level_of_caller

log = logging.getLogger("raftstore.callbacks")

FAILED = "A callback in your program raised an exception. The node keeps running."


def checked[Callback: Callable[..., object]](callback: Callback, name: str, *arguments: str) -> Callback:
    """Return the callback. Raises InvalidArgument if calling it would not run it.

    `name` is what the program registers it as, and `arguments` are the names of what it will get. A callback that
    cannot take them only causes a warning, because a working program may have one that is never called.
    """
    if not callable(callback):
        raise InvalidArgument(
            "callback", f"must be a function, not {type(callback).__name__}; pass it without calling it"
        )
    function = callback.function if isinstance(callback, PlainCallback) else callback
    if _has_yield(function):
        raise InvalidArgument("callback", "must not contain `yield`, because a call would not run its body")
    if problem := _why_call_fails(function, arguments):
        notice = f"The callback will be called as {name}({', '.join(arguments)}), but {problem}."
        warnings.warn(notice, RuntimeWarning, stacklevel=level_of_caller())
    return callback


def _has_yield(callback: object) -> bool:
    """Return whether this is a generator function. `inspect` takes a mock with a function's spec for one."""
    if isinstance(callback, partial):
        return _has_yield(callback.func)
    code = getattr(callback, "__code__", None)
    return type(code) is CodeType and bool(code.co_flags & (inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR))


def _why_call_fails(callback: Callable[..., object], arguments: tuple[str, ...]) -> str | None:
    """Return why the callback cannot take these arguments, or None if it can or if that is unknown."""
    signature = signature_of(callback)
    try:
        signature.bind(*arguments)
    except TypeError as mismatch:
        name = getattr(callback, "__qualname__", type(callback).__name__)
        return f"{name}({', '.join(signature.parameters)}) cannot be called that way: {mismatch}"
    return None


class Calls:
    """Tracks the callbacks that are still running. Only the threads that run callbacks use it."""

    def __init__(self) -> None:
        self._running: set[asyncio.Future[object]] = set()  # The loop itself keeps only weak references to its tasks.
        self._entered: list[object] = []  # the callbacks that have not returned yet

    def call(self, callback: Callable[..., object], *arguments: object) -> object:
        """Return the callback's result, or a future if the result must be awaited. Exceptions are logged."""
        self._entered.append(callback)
        try:
            result = callback(*arguments)
        except Exception:  # Whatever this callback does, the others must be called.
            log.exception(FAILED, extra=about(_subject_of(arguments)))
            return None
        finally:
            self._entered.pop()
        if not inspect.isawaitable(result):
            return result
        loop = asyncio.get_running_loop()
        if not asyncio.isfuture(result):
            running: asyncio.Future[object] = loop.create_task(_logged(result, arguments))
        elif result.get_loop() is loop:
            running = result  # The application started it, and handles its errors.
        else:
            return None  # It runs on another loop, and only that loop can wait for it.
        self._running.add(running)
        running.add_done_callback(self._running.discard)
        return running

    def after_all(self, then: Callable[[], object]) -> None:
        """Call `then` when all currently running callbacks have finished, successfully or not.

        `then` is never called if one of them has not returned yet, because that one is itself waiting for `then`.
        """
        if self._entered:
            return
        if running := [_on_this_loop(call) for call in list(self._running)]:
            asyncio.gather(*running, return_exceptions=True).add_done_callback(lambda _: then())
        else:
            then()


def _on_this_loop(call: asyncio.Future[object]) -> asyncio.Future[Any]:
    """Return a future on the running loop that completes with the call, which may run on another callback thread."""
    if call.get_loop() is asyncio.get_running_loop():
        return call
    return asyncio.wrap_future(asyncio.run_coroutine_threadsafe(asyncio.wait([call]), call.get_loop()))


def _subject_of(arguments: tuple[object, ...]) -> object:
    """Return the argument of a callback that names its session. A string is a session's id, unless it comes alone."""
    by_id = arguments[0] if len(arguments) > 1 else None
    return next((argument for argument in arguments if hasattr(argument, "session_id")), by_id)


async def _logged(work: Awaitable[object], arguments: tuple[object, ...]) -> object:
    try:
        return await work
    except Exception:
        log.exception(FAILED, extra=about(_subject_of(arguments)))
        return None
