"""The names under which earlier releases offered clock and disk. They live in `raftstore.system`."""

from raftstore.system.clock import Clock, SystemClock
from raftstore.system.disk import Disk, File, OsDisk, OsFile, replace_file

__all__ = ["Clock", "Disk", "File", "OsDisk", "OsFile", "SystemClock", "replace_file"]
