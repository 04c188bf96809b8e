"""Makes the standard library read `CLOCK`, and tell it when a thread waits. While it is off, all is as usual.

`Event`, `Queue`, `Semaphore` and `Future` wait on a `Condition`, so they need no patch of their own.
"""

import asyncio
import contextlib
import functools
import importlib
import os
import queue
import selectors
import socket
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable
from multiprocessing.process import BaseProcess
from types import ModuleType
from typing import Any, Self

import uvloop

from raftstore.testing.virtual_clock.clock import CLOCK, REAL_MONOTONIC_NS, Wait
from raftstore.testing.virtual_clock.early_imports import rebind
from raftstore.testing.virtual_clock.limits import LIMITS

Real = Callable[..., Any]  # a function as it was before its patch

REAL_GETTIME_NS = time.clock_gettime_ns
REAL_TIME_NS = time.time_ns
BOOTTIME_AHEAD_NS = REAL_GETTIME_NS(time.CLOCK_BOOTTIME) - REAL_MONOTONIC_NS()


class ThreadWait(Wait):
    """A wait that blocks its thread. `release` is what a `Condition` calls."""

    def __init__(self) -> None:
        self._bell = threading.Lock()
        self._bell.acquire()
        self._is_released = False
        super().__init__(self._bell.release)

    def release(self) -> None:
        self._is_released = True
        CLOCK.end(self)

    def block(self, deadline_ns: float) -> bool:
        """Return whether it was released before the deadline."""
        try:
            CLOCK.park(self, deadline_ns)
            self._bell.acquire()
        finally:
            CLOCK.resume(self)
        return self._is_released


class LoopSelector(selectors.EpollSelector):
    def __init__(self, loop: Any) -> None:
        super().__init__()
        self._loop = loop
        self._is_blocked = False

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if not CLOCK.is_on or timeout == 0:
            return super().select(timeout)
        if events := super().select(0):
            return events
        wait = Wait(self._wake, self.fileno())
        try:
            CLOCK.park(wait, CLOCK.deadline_ns(timeout))
            self._is_blocked = True
            return [] if wait.is_over else super().select(None)
        finally:
            CLOCK.resume(wait)
            self._is_blocked = False

    def _wake(self) -> None:
        if self._is_blocked:
            self._loop._write_to_self()


class SimpleQueue[T](queue.SimpleQueue[T]):
    _getters: deque[ThreadWait]

    def __new__(cls, *_arguments: object, **_keywords: object) -> Self:
        """The real class needs no call of `__init__`, so a subclass may omit that."""
        new = super().__new__(cls)
        new._getters = deque()
        return new

    def put(self, item: T, block: bool = True, timeout: float | None = None) -> None:
        super().put(item)
        with contextlib.suppress(IndexError):
            while self._getters:
                self._getters.popleft().release()

    def put_nowait(self, item: T) -> None:
        self.put(item)

    def get(self, block: bool = True, timeout: float | None = None) -> T:
        deadline_ns = CLOCK.deadline_ns(timeout)
        while block and CLOCK.is_on:
            wait = ThreadWait()
            self._getters.append(wait)  # This comes first, so that no item goes unnoticed.
            with contextlib.suppress(queue.Empty):
                return self.get_nowait()
            if not wait.block(deadline_ns):
                raise queue.Empty
        return super().get(block, timeout)


def _condition_wait(real: Real, self: Any, timeout: float | None = None) -> object:
    if timeout is not None and timeout <= 0:
        return real(self, timeout)
    if not self._is_owned():
        raise RuntimeError("cannot wait on un-acquired lock")
    wait = ThreadWait()
    self._waiters.append(wait)
    held = self._release_save()
    try:
        return wait.block(CLOCK.deadline_ns(timeout))
    finally:
        self._acquire_restore(held)
        with contextlib.suppress(ValueError):
            self._waiters.remove(wait)


def _sleep(real: Real, seconds: float) -> None:
    if seconds <= 0:
        real(seconds)
    else:
        ThreadWait().block(CLOCK.deadline_ns(seconds))


def _start(real: Real, self: Any) -> None:
    ended, bootstrap = threading.Event(), self._bootstrap_inner

    def run_and_leave() -> None:
        try:
            bootstrap()
        finally:
            del self._bootstrap_inner  # That reference cycle would keep the thread's objects alive.
            ended.set()
            CLOCK.leave(self)

    if self.ident is not None:
        real(self)  # This raises the usual error.
    self._bootstrap_inner = run_and_leave
    CLOCK.enter(self)
    try:
        real(self)
    except RuntimeError:
        CLOCK.leave(self)
        raise
    self.ended_virtually = ended


def _join(real: Real, self: threading.Thread, timeout: float | None = None) -> None:
    ended = getattr(self, "ended_virtually", None)
    if ended is None or self is threading.current_thread():
        real(self, timeout)
    elif ended.wait(timeout):
        real(self)


def _execute_child(real: Real, self: subprocess.Popen[Any], *arguments: object) -> None:
    real(self, *arguments)
    CLOCK.children.add(self.pid)


def _start_process(real: Real, self: BaseProcess) -> None:
    LIMITS.refuse("A process of multiprocessing cannot share the virtual clock.")


def _run_uvloop(real: Real, self: uvloop.Loop) -> None:
    LIMITS.refuse("The timers of uvloop cannot follow the virtual clock.")


async def _connect(real: Real, self: asyncio.AbstractEventLoop, sock: socket.socket, address: object) -> None:
    await real(self, sock, address)
    LIMITS.check_connection(sock)


def _gettime_ns(real: Callable[[int], int], clock: int) -> int:
    if clock == time.CLOCK_BOOTTIME:
        return CLOCK.now_ns() + BOOTTIME_AHEAD_NS
    return CLOCK.now_ns() if clock == time.CLOCK_MONOTONIC else real(clock)


def _wall_ns() -> int:
    """Never earlier than the real time, which OpenSSL, `datetime` and the file system keep using."""
    return REAL_TIME_NS() + CLOCK.skipped_ns


class _Function:
    """Stands for a function of a module. Like one that is written in C, it does not become a method in a class."""

    def __init__(self, real: Real, virtual: Callable[..., object]) -> None:
        functools.update_wrapper(self, real)
        self.real = real
        self._virtual = virtual

    def __call__(self, *arguments: object, **keywords: object) -> object:
        if CLOCK.is_on:
            return self._virtual(self.real, *arguments, **keywords)
        return self.real(*arguments, **keywords)

    def __reduce__(self) -> str:
        return self.real.__name__


def _replace_function(module: ModuleType, name: str, virtual: Callable[..., object]) -> _Function:
    """While the clock is on, call `virtual` instead, with the real function as its first argument."""
    function = _Function(getattr(module, name), virtual)
    setattr(module, name, function)
    return function


def _replace_method(owner: type, name: str, virtual: Callable[..., object]) -> None:
    """Like `_replace_function`, for a class."""
    real = getattr(owner, name)

    @functools.wraps(real)
    def either(*arguments: object, **keywords: object) -> object:
        return virtual(real, *arguments, **keywords) if CLOCK.is_on else real(*arguments, **keywords)

    setattr(owner, name, either)


def _give_loops_a_selector() -> None:
    """Also while the clock is off, because a loop may be created before the first test that runs it."""
    real = asyncio.SelectorEventLoop.__init__

    def init(self: asyncio.SelectorEventLoop, selector: selectors.BaseSelector | None = None) -> None:
        real(self, selector or LoopSelector(self))

    asyncio.SelectorEventLoop.__init__ = init  # type: ignore[method-assign, assignment]


def _note_listeners() -> None:
    """Also while the clock is off, because a server may start before the first test that calls it."""
    real = socket.socket.listen

    def listen(self: socket.socket, /, *backlog: int) -> None:
        real(self, *backlog)
        LIMITS.note_listener(self)

    socket.socket.listen = listen  # type: ignore[method-assign, assignment]


def _import_time_machine() -> None:
    """Its C module takes the functions of `time` when it is imported. Any but the real ones crash the process."""
    with contextlib.suppress(ImportError):
        importlib.import_module("_time_machine")


@functools.cache
def install() -> None:
    """Patch the standard library and uvloop, and the modules that have already imported names from them."""
    _import_time_machine()
    functions = [
        _replace_function(time, "monotonic_ns", lambda real: CLOCK.now_ns()),
        _replace_function(time, "monotonic", lambda real: CLOCK.now_ns() / 1e9),
        _replace_function(time, "clock_gettime_ns", _gettime_ns),
        _replace_function(time, "clock_gettime", lambda real, clock: time.clock_gettime_ns(clock) / 1e9),
        _replace_function(time, "time_ns", lambda real: _wall_ns()),
        _replace_function(time, "time", lambda real: _wall_ns() / 1e9),
        _replace_function(time, "sleep", _sleep),
        _replace_function(uvloop, "new_event_loop", lambda real: asyncio.SelectorEventLoop()),
        _replace_function(uvloop, "run", lambda real, main, **options: asyncio.run(main, **options)),
    ]
    rebind({queue.SimpleQueue: SimpleQueue} | {function.real: function for function in functions})

    _replace_method(threading.Condition, "wait", _condition_wait)
    _replace_method(threading.Thread, "start", _start)
    _replace_method(threading.Thread, "join", _join)

    _give_loops_a_selector()
    _note_listeners()
    _replace_method(asyncio.SelectorEventLoop, "sock_connect", _connect)
    _replace_method(uvloop.Loop, "run_forever", _run_uvloop)

    _replace_method(subprocess.Popen, "_execute_child", _execute_child)
    _replace_method(BaseProcess, "start", _start_process)
    os.register_at_fork(after_in_child=functools.partial(setattr, CLOCK, "is_on", False))
