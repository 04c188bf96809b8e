"""The log of a node that runs as a process: text for people, or JSON objects for log collectors."""

from __future__ import annotations

import json
import logging
import sys
from datetime import UTC, datetime

from raftstore.system.times import format_timestamp

LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("text", "json")  # text for people, JSON objects for log collectors


class TextFormatter(logging.Formatter):
    """Prints the time as `logging` does, and adds its offset, so that `--at` reads it in any zone."""

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:  # noqa: N802 - logging's name
        return format_timestamp(int(record.created * 1000)).replace("T", " ").replace(".", ",")


class JsonFormatter(logging.Formatter):
    """Makes one JSON object of each message: time, level, logger, node, message, and exception if there is one."""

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
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


def configure_logging(node_id: str, level: str, form: str) -> None:
    """Log everything to stderr as "text" or "json", from raftstore and from every library in this process."""
    handler = logging.StreamHandler(sys.stderr)
    if form == "json":
        handler.setFormatter(JsonFormatter(node_id))
    else:
        handler.setFormatter(TextFormatter(f"%(asctime)s {node_id} %(levelname)s %(name)s: %(message)s"))
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)
