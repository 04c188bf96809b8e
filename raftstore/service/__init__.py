"""Runs one node as a process, with its HTTP API, signals, sd_notify and logging. `raftstore run` does this.

A program that owns its process and adds something to the node calls `serve`. A program that manages its own startup and
shutdown uses `raftstore.Node` instead. Start reading at `process.py`.
"""

from raftstore.service.logs import configure_logging
from raftstore.service.process import GaveUpError, serve

__all__ = ["GaveUpError", "configure_logging", "serve"]
