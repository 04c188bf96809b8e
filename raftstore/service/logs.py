"""Logging for a node that runs as a process: human-readable text, or JSON for log collectors."""

import atexit
import io
import json
import logging
import os
import select
import sys
from datetime import UTC, datetime
from functools import partial

from raftstore.system.log_queue import LOG_QUEUE, LogWriter
from raftstore.system.times import format_timestamp

LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("text", "json")  # text for people, JSON objects for log collectors


class TextFormatter(logging.Formatter):
    """Prints the time as `logging` does, and adds the UTC offset, so that `--at` can parse it in any zone."""

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: N802 - logging's name
        return format_timestamp(int(record.created * 1000)).replace("T", " ").replace(".", ",")


class JsonFormatter(logging.Formatter):
    """Formats each record as a JSON object: time, level, logger, node, message, and session and exception if any."""

    def __init__(self, node_id: str) -> None:
        super().__init__()
        self._node_id = node_id

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "node": self._node_id,
            "message": record.getMessage(),
        }
        if session_id := getattr(record, "session_id", None):
            line["session"] = session_id
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


class QueuedStderr(io.TextIOBase):
    """Replaces `sys.stderr`, so that no thread blocks on a stalled reader.

    The node's own queue covers only its threads and its loggers. This one also covers other libraries, warnings,
    tracebacks and the last line of the command. Its thread holds no lock while it waits, so the process can always
    exit. A hook writes directly to the same descriptor, so it can still block.
    """

    encoding = "utf-8"
    errors = "backslashreplace"

    def __init__(self, descriptor: int, formatter: logging.Formatter) -> None:
        self._descriptor = descriptor
        self._formatter = formatter
        self._writer = LogWriter(self._report_drops)

    def fileno(self) -> int:
        return self._descriptor

    def writable(self) -> bool:
        return True

    def write(self, text: str) -> int:
        if data := text.encode(self.encoding, self.errors):
            self._writer.put(partial(self._write_all, data))
        return len(text)

    def drain(self) -> None:
        """Wait a bounded time until everything is written. `flush` does not, because `logging` calls it each time."""
        LOG_QUEUE.flush()
        self._writer.flush()

    def _write_all(self, data: bytes) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # Another process that shares the pipe has made it non-blocking.
                select.select([], [self._descriptor], [])
            except OSError:  # The reader is gone, or its disk is full. There is nowhere else to report that.
                return

    def _report_drops(self, count: int) -> None:
        message = "%d log records were dropped, because the reader of stderr is too slow or blocked"
        record = logging.LogRecord("raftstore.node", logging.WARNING, __file__, 0, message, (count,), None)
        self._write_all(f"{self._formatter.format(record)}\n".encode())


def configure_logging(node_id: str, level: str, form: str) -> None:
    """Log everything to stderr as "text" or "json", from raftstore and from every library in this process."""
    text_format = f"%(asctime)s {node_id} %(levelname)s %(name)s: %(message)s"
    formatter = JsonFormatter(node_id) if form == "json" else TextFormatter(text_format)
    original = sys.__stderr__
    if original is not None and sys.stderr is original:  # Keep a stream that the program has installed.
        sys.stderr = queued = QueuedStderr(original.fileno(), formatter)
        atexit.register(queued.drain)
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter)
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
