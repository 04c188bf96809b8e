"""Makes the standard library read `CLOCK`, and tell it when a thread waits. While it is off, all is as usual.

`Event`, `Queue`, `Semaphore` and `Future` wait on a `Condition`, so they need no patch of their own.
"""

import asyncio
import contextlib
import functools
import os
import queue
import selectors
import subprocess
import threading
import time
from collections import deque
from collections.abc import Callable
from multiprocessing.process import BaseProcess

import pytest
import uvloop

from tests.plugins.virtual_clock.clock import CLOCK, REAL_MONOTONIC_NS, Wait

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
    def __init__(self, loop: asyncio.SelectorEventLoop) -> None:
        super().__init__()
        self._loop = loop
        self._is_blocked = False

    def select(self, timeout=None):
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


class SimpleQueue(queue.SimpleQueue):
    def __init__(self) -> None:
        self._getters: deque[ThreadWait] = deque()

    def put(self, item, block=True, timeout=None):
        super().put(item)
        with contextlib.suppress(IndexError):
            while self._getters:
                self._getters.popleft().release()

    def put_nowait(self, item):
        self.put(item)

    def get(self, block=True, timeout=None):
        deadline_ns = CLOCK.deadline_ns(timeout)
        while block and CLOCK.is_on:
            wait = ThreadWait()
            self._getters.append(wait)  # This comes first, so that no item goes unnoticed.
            with contextlib.suppress(queue.Empty):
                return self.get_nowait()
            if not wait.block(deadline_ns):
                raise queue.Empty
        return super().get(block, timeout)


def _condition_wait(real, self, timeout=None):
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


def _sleep(real, seconds):
    if seconds <= 0:
        real(seconds)
    else:
        ThreadWait().block(CLOCK.deadline_ns(seconds))


def _start(real, self):
    ended, bootstrap = threading.Event(), self._bootstrap_inner

    def run_and_leave():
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


def _join(real, self, timeout=None):
    ended = getattr(self, "ended_virtually", None)
    if ended is None or self is threading.current_thread():
        real(self, timeout)
    elif ended.wait(timeout):
        real(self)


def _execute_child(real, self, *arguments):
    real(self, *arguments)
    CLOCK.children.add(self.pid)


def _start_process(real, self):
    pytest.fail("A process of multiprocessing reads the real clock. Give this test the marker `real_clock`.")


def _gettime_ns(real, clock):
    if clock == time.CLOCK_BOOTTIME:
        return CLOCK.now_ns() + BOOTTIME_AHEAD_NS
    return CLOCK.now_ns() if clock == time.CLOCK_MONOTONIC else real(clock)


def _wall_ns() -> int:
    """Never earlier than the real time, which OpenSSL, `datetime` and the file system keep using."""
    return REAL_TIME_NS() + CLOCK.skipped_ns


def _replace(owner: object, name: str, virtual: Callable[..., object]) -> None:
    """While the clock is on, call `virtual` instead, with the real function as its first argument."""
    real = getattr(owner, name)

    @functools.wraps(real)
    def either(*arguments, **keywords):
        return virtual(real, *arguments, **keywords) if CLOCK.is_on else real(*arguments, **keywords)

    setattr(owner, name, either)


def _give_loops_a_selector() -> None:
    """Also while the clock is off, because a loop may be created before the first test that runs it."""
    real = asyncio.SelectorEventLoop.__init__

    def init(self, selector=None):
        real(self, selector or LoopSelector(self))

    asyncio.SelectorEventLoop.__init__ = init


def install() -> None:
    """Call this before raftstore is imported, because its modules bind some of these names."""
    _replace(time, "monotonic_ns", lambda real: CLOCK.now_ns())
    _replace(time, "monotonic", lambda real: CLOCK.now_ns() / 1e9)
    _replace(time, "clock_gettime_ns", _gettime_ns)
    _replace(time, "clock_gettime", lambda real, clock: time.clock_gettime_ns(clock) / 1e9)
    _replace(time, "time_ns", lambda real: _wall_ns())
    _replace(time, "time", lambda real: _wall_ns() / 1e9)
    _replace(time, "sleep", _sleep)
    threading._time = queue.time = time.monotonic

    _replace(threading.Condition, "wait", _condition_wait)
    _replace(threading.Thread, "start", _start)
    _replace(threading.Thread, "join", _join)
    queue.SimpleQueue = SimpleQueue

    _give_loops_a_selector()
    _replace(uvloop, "new_event_loop", lambda real: asyncio.SelectorEventLoop())  # Its timers read the clock in C.

    _replace(subprocess.Popen, "_execute_child", _execute_child)
    _replace(BaseProcess, "start", _start_process)
    os.register_at_fork(after_in_child=functools.partial(setattr, CLOCK, "is_on", False))
