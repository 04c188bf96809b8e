"""Stops the blocking nodes and hosts that are still running when the interpreter exits.

Python exits in three steps: it shuts all executors down, waits for the threads that are not daemons, and calls the
`atexit` handlers, newest first. A stop is such a handler, in the place of its object's creation. The program's threads
may serve until then, and its newer handlers may still use the object, or stop it with options of their own.

But the callbacks of a stop may need an executor, as many client libraries do. So if Python has no thread to wait for,
all handlers run before the first step, in their usual order. Python has no public hook for that moment, so this uses
that of the executors. Otherwise only the executor of the callbacks' loop still works (host/callback_threads.py).
"""

import atexit
import concurrent.futures.thread  # Its hook must be older than ours, so that it runs later.
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache

IDLE_FOR_S = 0.05  # An executor's thread must be idle for this long, because it may not have woken up for a job yet.

log = logging.getLogger("raftstore.node")

_armed: dict[ExitStop, int] = {}  # each with its process id


class ExitStop:
    """The place of one object in the order of the exit. Create it with that object."""

    def __init__(self) -> None:
        self._stop: Callable[[], object] | None = None
        atexit.register(self._run)
        _hook_in()

    def arm(self, stop: Callable[[], object]) -> None:
        """Call `stop` at the exit. A forked child calls it too, so it must do nothing there."""
        self._stop = stop
        _armed[self] = os.getpid()

    def disarm(self) -> None:
        """Call nothing at the exit, because the object has stopped for good."""
        self._stop = None
        _armed.pop(self, None)
        atexit.unregister(self._run)

    def _run(self) -> None:
        try:
            if self._stop is not None:
                self._stop()
        except Exception:
            log.exception("a stop has failed while the interpreter was exiting")


def explain_if_exiting(problem: RuntimeError) -> None:
    """Add the remedy to a callback's error if that comes from an executor that Python has shut down."""
    if "cannot schedule new futures" in str(problem) and not threading.main_thread().is_alive():
        problem.add_note("Python shuts executors down before it waits for threads, so call stop() before the exit.")


@cache
def _hook_in() -> None:
    with suppress(RuntimeError):  # The main thread has already returned.
        threading._register_atexit(_run_handlers_early)  # type: ignore[attr-defined]


def _run_handlers_early() -> None:
    """Run the `atexit` handlers, which Python then forgets. A program that has stopped everything is left alone."""
    if os.getpid() in _armed.copy().values() and _are_other_threads_done():
        # Python marks the main thread as ended before the handlers, which may wait for a thread that watches it.
        with suppress(AttributeError):
            threading.main_thread()._os_thread_handle._set_done()  # type: ignore[attr-defined]
        atexit._run_exitfuncs()


def _are_other_threads_done() -> bool:
    """Return whether Python would wait only for the idle threads of executors."""
    if not _awaited_threads():
        return True
    if not all(map(_is_idle_in_executor, _awaited_threads())):
        return False
    time.sleep(IDLE_FOR_S)
    return all(map(_is_idle_in_executor, _awaited_threads()))


def _awaited_threads() -> list[threading.Thread]:
    return [one for one in threading.enumerate() if not one.daemon and one is not threading.current_thread()]


def _is_idle_in_executor(thread: threading.Thread) -> bool:
    frame = sys._current_frames().get(thread.ident or 0)
    if frame is None:
        return not thread.is_alive()
    return frame.f_code is concurrent.futures.thread._worker.__code__
