"""Keeps the program's log handlers off the node's threads, because a handler may block indefinitely.

A filter on each logger that a node uses intercepts the records from the node's threads and queues them. A dedicated
thread then passes each record to the same logger again. So levels, filters, handlers and propagation apply as the
program has configured them, and the record keeps its time and the name of its thread. Other threads log as usual.
"""

import asyncio
import atexit
import contextlib
import contextvars
import logging
import os
import threading
import traceback
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial
from queue import SimpleQueue

from raftstore.system.log_fields import LOGGERS, add_fields
from raftstore.system.threads import NodeThread, start_thread

LOG_QUEUE_MAX = 10_000  # Records queued for a slow log handler. Further ones are dropped, and the log reports how many.
LOG_FLUSH_MAX_S = 2.0  # how long a stop or process exit waits for the log handlers
PACKAGES = ("raftstore", "asyncio", "aiohttp", "pysyncobj", "concurrent")  # those that log on the node's threads

log = logging.getLogger("raftstore.node")


class LogQueue:
    """The queue of all nodes in this process. Its thread runs while any node is running."""

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        """Start empty. A forked child resets too, because the parent logs its own records."""
        self._lock = threading.RLock()
        self._nodes: dict[object, threading.Thread | None] = {}  # with the program's thread that each one runs on
        self._writer: LogWriter | None = None

    def open(self, node: object, *, runs_here: bool) -> None:
        """Queue the records of a node until `close`. With `runs_here` its event loop is on the calling thread."""
        with self._lock:
            if not self._nodes:
                self._writer = LogWriter(_warn_of_drops)
            self._nodes[node] = threading.current_thread() if runs_here else None
        for name, logger in list(logging.root.manager.loggerDict.items()):
            if isinstance(logger, logging.Logger) and name.partition(".")[0] in PACKAGES:
                self.cover(logger)

    def cover(self, logger: logging.Logger) -> None:
        """Queue this logger's records, too. `open` does that for the loggers that already exist for PACKAGES."""
        with self._lock:
            if not any(isinstance(known, _Diversion) for known in logger.filters):
                logger.filters.insert(0, _Diversion(logger))  # The program's filters come later, and so run only once.

    async def close(self, node: object) -> None:
        """Wait up to LOG_FLUSH_MAX_S for the queued records, because this node has stopped."""
        with self._lock:
            writer = self._writer
            if writer is None or node not in self._nodes:
                return
            del self._nodes[node]
            flushed = writer.mark()
            if not self._nodes:
                self._writer = None
                writer.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LOG_FLUSH_MAX_S):
                await asyncio.wrap_future(flushed)

    def flush(self) -> None:
        """Block until the handlers have the queued records, for up to LOG_FLUSH_MAX_S."""
        if (writer := self._writer) is not None:
            writer.flush()

    def take(self, logger: logging.Logger, record: logging.LogRecord) -> bool:
        """Queue or drop the record if this is a node's thread, and return whether it is.

        This takes no lock, because a finalizer or a signal handler may log between any two lines.
        """
        writer, thread = self._writer, threading.current_thread()
        if writer is None or not (isinstance(thread, NodeThread) or thread in list(self._nodes.values())):
            return False
        writer.put(partial(contextvars.copy_context().run, logger.handle, record))
        return True


class _Diversion(logging.Filter):
    def __init__(self, logger: logging.Logger) -> None:
        super().__init__()
        self._logger = logger

    def filter(self, record: logging.LogRecord) -> bool:
        if record.name in LOGGERS:
            add_fields(record)  # The thread that passes the record on could not tell whose it is.
        return not LOG_QUEUE.take(self._logger, record)


def _warn_of_drops(count: int) -> None:
    log.warning("%d log records were dropped, because a log handler is too slow or blocked", count)


class LogWriter:
    """A thread that writes log records, and their bounded queue. It calls `report_drops` when records are dropped."""

    def __init__(self, report_drops: Callable[[int], None]) -> None:
        self._report = report_drops
        self._jobs: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._dropped = 0
        self._reported = 0
        self._is_report_queued = False
        start_thread(threading.Thread(target=self._run, name="raftstore-logging", daemon=True))

    def put(self, write: Callable[[], object]) -> None:
        """Queue the call that writes one record, or drop it if the queue is full. This never blocks."""
        if self._jobs.qsize() < LOG_QUEUE_MAX:
            self._jobs.put(write)
            return
        self._dropped += 1
        if not self._is_report_queued:  # The report takes the place of the first dropped record.
            self._is_report_queued = True
            self._jobs.put(self._report_drops)

    def mark(self) -> Future[None]:
        """Return a future that is done when the handlers have all records that are queued now."""
        reached: Future[None] = Future()
        reached.set_running_or_notify_cancel()
        self._jobs.put(partial(reached.set_result, None))
        return reached

    def flush(self) -> None:
        """Block until the queued records are written, for up to LOG_FLUSH_MAX_S."""
        wait([self.mark()], LOG_FLUSH_MAX_S)

    def close(self) -> None:
        """Stop the thread after the queued records."""
        self._jobs.put(None)

    def _run(self) -> None:
        while job := self._jobs.get():
            try:
                job()
            except BaseException:  # A broken handler must not stop logging. `logging` reports such errors the same way.
                with contextlib.suppress(OSError, ValueError):
                    traceback.print_exc()

    def _report_drops(self) -> None:
        self._is_report_queued = False
        if count := self._dropped - self._reported:
            self._reported += count
            self._report(count)


LOG_QUEUE = LogQueue()
atexit.register(LOG_QUEUE.flush)  # This runs before `logging` closes its handlers, because that was registered earlier.
os.register_at_fork(after_in_child=LOG_QUEUE._reset)
