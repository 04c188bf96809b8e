"""Stops the blocking nodes and hosts that are still running when the interpreter exits.

Python exits in three steps: it shuts its executors down, waits for the threads that are not daemons, and calls the
`atexit` handlers, newest first. A stop belongs in the last step, in the place of its object's creation. The program's
threads may serve until then, and its newer handlers may still use the object, or stop it with options of their own.

The callbacks' loop has an executor that still works then (host/callback_threads.py). The program's own do not.
"""

import atexit
import logging
import threading
from collections.abc import Callable

log = logging.getLogger("raftstore.node")


class ExitStop:
    """The place of one object in the order of the exit. Create it with that object."""

    def __init__(self) -> None:
        self._stop: Callable[[], object] | None = None
        atexit.register(self._run)

    def arm(self, stop: Callable[[], object]) -> None:
        """Call `stop` at the exit. A forked child calls it too, so it must do nothing there."""
        self._stop = stop

    def disarm(self) -> None:
        """Call nothing at the exit, because the object has stopped for good."""
        self._stop = None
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
        problem.add_note("Python shuts your executors down when the main thread returns, so call stop() before that.")
