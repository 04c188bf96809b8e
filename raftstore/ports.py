"""Backward-compatible aliases for the clock and disk interfaces, which have moved to `raftstore.system`."""

from raftstore.system.clock import Clock, SystemClock
from raftstore.system.disk import Disk, File, OsDisk, OsFile, replace_file

__all__ = ["Clock", "Disk", "File", "OsDisk", "OsFile", "SystemClock", "replace_file"]
