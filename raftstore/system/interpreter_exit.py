"""Stops the blocking nodes and hosts that are still running when the interpreter exits.

Python exits in three steps: it shuts all executors down, waits for the threads that are not daemons, and calls the
`atexit` handlers, newest first. A stop belongs in the last step, in the place of its object's creation. The program's
threads may serve until then, and its newer handlers may still use the object, or stop it with options of their own.

But the callbacks of a stop may need an executor, as `asyncio.to_thread` does. So a stop runs before the first step
if it would be the next thing to happen anyway: no other thread is at work, and no handler is newer. Python has no
public hook for that moment, so this uses that of the executors.
"""

import atexit
import logging
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress

IDLE_FOR_S = 0.05  # An executor's thread must be idle for this long, because it may not have woken up for a job yet.

log = logging.getLogger("raftstore.node")


class _Handler:
    """One `atexit` handler, for all objects that were created without another handler in between."""

    def __init__(self) -> None:
        self.stops: dict[ExitStop, Callable[[], object]] = {}
        self._pid = os.getpid()
        atexit.register(self.run)
        self._handlers = atexit._ncallbacks()
        with suppress(RuntimeError):  # The main thread has already returned.
            import concurrent.futures.thread  # noqa: F401 - Its hook must be older, so that it runs later.

            threading._register_atexit(self._run_early)  # type: ignore[attr-defined]

    @property
    def is_newest(self) -> bool:
        return self._pid == os.getpid() and self._handlers == atexit._ncallbacks()

    def _run_early(self) -> None:
        if self.stops and self.is_newest and _are_other_threads_done():
            self.run()

    def run(self) -> None:
        while self.stops:
            _, stop = self.stops.popitem()
            try:
                stop()
            except Exception:
                log.exception("a stop has failed while the interpreter was exiting")


class ExitStop:
    """The place of one object in the order of the exit. Create it with that object."""

    _newest: _Handler | None = None

    def __init__(self) -> None:
        if ExitStop._newest is None or not ExitStop._newest.is_newest:
            ExitStop._newest = _Handler()
        self._handler = ExitStop._newest

    def arm(self, stop: Callable[[], object]) -> None:
        """Call `stop` at the exit. A forked child calls it too, so it must do nothing there."""
        self._handler.stops[self] = stop

    def disarm(self) -> None:
        """Call nothing at the exit, because the object has stopped."""
        self._handler.stops.pop(self, None)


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
    return (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("concurrent.futures.thread", "_worker")
