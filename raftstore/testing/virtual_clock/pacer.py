"""Lets time pass while a test waits for something that `CLOCK` cannot see: a child process, or a blocking call.

The clock must not jump then, and it must not stand still forever either, because a test may wait for the timeout of a
program that hangs. So it moves in small steps, and only while the kernel reports that all of them sleep. It counts
steps and never measures, so a stall of the machine costs at most one.
"""

import _thread
import contextlib
import threading
from collections.abc import Iterator
from os import O_RDONLY, close, listdir, open, read
from time import clock_gettime_ns

from raftstore.testing.virtual_clock.clock import CLOCK

STEP_S = 0.005
REST_S = 0.02  # between checks while the test computes, because each one takes the GIL from it
WORKING = ("R", "D")  # the states of a thread that computes, waits for a CPU, or waits for a disk
GONE = ("Z", "X", "")


class Pacer:
    """Its thread is not one of `threading`, so that tests which count threads do not see it."""

    def __init__(self) -> None:
        self._stop, self._stopped = threading.Lock(), threading.Lock()
        self._stop.acquire()
        self._stopped.acquire()
        self._is_pacing = False
        self._used_ns: dict[int, int] = {}  # by the id of the thread
        _thread.start_new_thread(self._run, ())

    def stop(self) -> None:
        self._stop.release()
        self._stopped.acquire()

    def _run(self) -> None:
        try:
            while not self._stop.acquire(timeout=STEP_S if self._is_pacing else REST_S):
                self._pace()
        finally:
            self._stopped.release()

    def _pace(self) -> None:
        CLOCK.children.difference_update([pid for pid in list(CLOCK.children) if _state(f"/proc/{pid}") in GONE])
        for thread in CLOCK.busy.copy():
            if thread.native_id is not None and not _cpu_ns(thread.native_id):  # It was started on the real clock.
                CLOCK.leave(thread)
        busy = CLOCK.busy.copy()
        self._is_pacing = bool(busy or CLOCK.children) and self._all_sleep(busy)
        if not self._is_pacing:
            CLOCK.jump_if_idle()
        elif not any(map(_is_working, list(CLOCK.children))):
            CLOCK.step(int(STEP_S * 1e9), despite=busy)

    def _all_sleep(self, threads: set[threading.Thread]) -> bool:
        """A thread that waits for the GIL sleeps too, so it must also have used no CPU time since the last step."""
        ids = [thread.native_id for thread in threads if thread.native_id is not None]
        if len(ids) < len(threads):
            return False
        before, self._used_ns = self._used_ns, {thread_id: _cpu_ns(thread_id) for thread_id in ids}
        return before == self._used_ns and not any(_state(f"/proc/self/task/{one}") in WORKING for one in ids)


def _cpu_ns(thread_id: int) -> int:
    """`pthread_getcpuclockid` may crash if the thread has ended, so this computes Linux's id of that clock."""
    try:
        return clock_gettime_ns(~thread_id << 3 | 6)
    except OSError:
        return 0


def _is_working(pid: int) -> bool:
    """Whether a thread of this process or of a descendant has work."""
    for task in _tasks(pid):
        if _state(task) in WORKING or any(_is_working(int(child)) for child in _text(f"{task}/children").split()):
            return True
    return False


def _tasks(pid: int) -> Iterator[str]:
    with contextlib.suppress(OSError):
        yield from (f"/proc/{pid}/task/{name}" for name in listdir(f"/proc/{pid}/task"))


def _state(directory: str) -> str:
    return _text(f"{directory}/stat").rpartition(") ")[2][:1]


def _text(path: str) -> str:
    try:
        descriptor = open(path, O_RDONLY)
        try:
            return read(descriptor, 4096).decode(errors="replace")
        finally:
            close(descriptor)
    except OSError:
        return ""
