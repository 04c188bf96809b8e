"""Records in the journal where the user's code blocks the event loop of its gateway.

A thread pings the loop, and samples its stack until it responds. It counts samples rather than time, so a process that
is paused or starved as a whole is not reported as blocked.
"""

import asyncio
import contextlib
import sys
import threading
import time

from jepsen_like.check.journal import JournalWriter
from jepsen_like.check.user_code import users_lines

BLOCKED_MS = 300
SAMPLES = 6


def watch_loop(journal: JournalWriter) -> None:
    """Watch the running loop until it is closed."""
    arguments = (asyncio.get_running_loop(), threading.get_ident(), journal)
    threading.Thread(target=_watch, args=arguments, name="loop-watch", daemon=True).start()


def _watch(loop: asyncio.AbstractEventLoop, thread_id: int, journal: JournalWriter) -> None:
    pause_s = BLOCKED_MS / SAMPLES / 1_000
    with contextlib.suppress(RuntimeError):  # The loop is closed.
        while True:
            has_turned = threading.Event()
            loop.call_soon_threadsafe(has_turned.set)
            samples = 0
            while not has_turned.wait(pause_s):
                lines = users_lines(sys._current_frames().get(thread_id))
                samples += bool(lines)
                if lines and samples == SAMPLES:
                    journal.note("blocked", text=lines)
            time.sleep(pause_s)
