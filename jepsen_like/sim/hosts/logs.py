"""Passes the log lines of nodes and workers to the checks, without printing them."""

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import cast

from jepsen_like.sim.machine.virtual_time import Life, SimLoop

LOGGERS = ("raftstore.node", "raftstore.worker", "raftstore.callbacks")


@contextmanager
def reading_logs(*readers: Callable[[Life, logging.LogRecord], None]) -> Iterator[None]:
    """Call the readers with each line that an event loop logs, and with the process of that loop."""

    def read(line: logging.LogRecord) -> bool:
        if (loop := asyncio._get_running_loop()) is not None:
            for reader in readers:
                reader(cast("SimLoop", loop).life, line)
        return False

    levels = {logger: logger.level for logger in map(logging.getLogger, LOGGERS)}
    for logger in levels:
        logger.setLevel(logging.INFO)
        logger.addFilter(read)
    try:
        yield
    finally:
        for logger, level in levels.items():
            logger.removeFilter(read)
            logger.setLevel(level)
