"""A clock that stands still while any thread has work, and jumps to the next deadline when none has.

A thread has work from its start until it parks on a `Wait`. Whoever ends a wait counts its thread as busy before it
parks itself, so there is no instant in which work is on its way and nobody is busy. An event loop is also woken by the
kernel, so the clock asks the kernel about each parked loop before it jumps.
"""

import itertools
import math
import select
import threading
import time
from collections.abc import Callable

REAL_MONOTONIC_NS = time.monotonic_ns

READ_NS = 1_000  # Each reading takes this long, so that no two are equal, as on a real clock.
RESOLUTION_NS = 1_000_000  # Deadlines are rounded up to this, as epoll does, so that close ones share a jump.
# Timers fire this late, as real ones do. Work takes no time, so otherwise a call that was never woken could sleep until
# a fraction of a millisecond before its deadline, and still succeed.
LATE_NS = 1_000_000


class Wait:
    """One thread's wait. Another thread or its deadline ends it, by calling `wake`."""

    def __init__(self, wake: Callable[[], object], descriptor: int | None = None) -> None:
        self.thread = threading.current_thread()
        self.wake = wake
        self.descriptor = descriptor  # The thread also has work as soon as this is readable.
        self.is_over = False


class VirtualClock:
    def __init__(self) -> None:
        self.is_on = False
        self.period: int | None = None  # differs each time that the clock is switched on, and is None while it is off
        self._periods = itertools.count()
        self._reset()

    def _reset(self) -> None:
        self._lock = threading.RLock()  # A finalizer or a signal handler may end a wait between any two lines.
        self._base_ns = REAL_MONOTONIC_NS()
        self._reads = itertools.count()
        self._parked: dict[Wait, float] = {}  # with their deadlines
        self.busy: set[threading.Thread] = set()
        self.children: set[int] = set()  # process ids. While there is one, the clock does not jump.
        self.skipped_ns = 0  # how far the wall clock is ahead of the real one

    def now_ns(self) -> int:
        return self._base_ns + next(self._reads) * READ_NS

    def switch_on(self) -> None:
        """Start at the real time, and ignore the threads and processes that exist already."""
        self._reset()
        self.busy.add(threading.current_thread())
        self.period = next(self._periods)
        self.is_on = True

    def switch_off(self) -> None:
        with self._lock:
            self.is_on = False
            self.period = None
            self._end_waits(due_ns=math.inf)

    def deadline_ns(self, timeout_s: float | None) -> float:
        if timeout_s is None or timeout_s >= threading.TIMEOUT_MAX:
            return math.inf
        return math.ceil((self.now_ns() + timeout_s * 1e9) / RESOLUTION_NS) * RESOLUTION_NS + LATE_NS

    def enter(self, thread: threading.Thread) -> None:
        with self._lock:
            self.busy.add(thread)

    def leave(self, thread: threading.Thread) -> None:
        with self._lock:
            self.busy.discard(thread)
            self.jump_if_idle()

    def park(self, wait: Wait, deadline_ns: float) -> None:
        """Note that the calling thread has no work until the wait is over. It must then block, and call `resume`."""
        with self._lock:
            if not wait.is_over:
                self._parked[wait] = deadline_ns
                self.leave(wait.thread)

    def resume(self, wait: Wait) -> None:
        with self._lock:
            wait.is_over = True
            self._parked.pop(wait, None)
            self.busy.add(wait.thread)

    def end(self, wait: Wait) -> None:
        with self._lock:
            if wait.is_over:
                return
            wait.is_over = True
            if self._parked.pop(wait, None) is not None:
                self.busy.add(wait.thread)
            wait.wake()

    def jump_if_idle(self) -> None:
        with self._lock:
            if self.busy or self.children or self._has_ready_loop():
                return
            next_ns = min(self._parked.values(), default=math.inf)
            if next_ns != math.inf and not self.busy:
                skip_ns = max(0, int(next_ns) - self.now_ns())
                self.skipped_ns += skip_ns
                self._advance(skip_ns)

    def step(self, step_ns: int, despite: set[threading.Thread]) -> None:
        """Let some time pass, unless a thread other than those in `despite` has work."""
        with self._lock:
            if self.busy <= despite and not self._has_ready_loop():
                self._advance(step_ns)

    def _advance(self, by_ns: int) -> None:
        self._base_ns += by_ns
        self._end_waits(self.now_ns())

    def _end_waits(self, due_ns: float) -> None:
        for wait, deadline_ns in list(self._parked.items()):
            if deadline_ns <= due_ns and deadline_ns != math.inf:
                self.end(wait)

    def _has_ready_loop(self) -> bool:
        poll = select.poll()
        for wait in list(self._parked):
            if wait.descriptor is not None:
                poll.register(wait.descriptor, select.POLLIN)
        return bool(poll.poll(0))


CLOCK = VirtualClock()
