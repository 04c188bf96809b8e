"""Converts the data directories of data format 1. `raftstore upgrade` calls `upgrade`.

`convert.py` has the steps, and the argument why nothing is lost and nobody gets a second owner. It reads a former
directory with `old_directory.py` and its snapshot with `old_state.py`. `replay.py` applies the rest of the log.
`log_ends.py` chooses the log that counts. `trails.py` completes the audit files, `new_directory.py` makes the new
files, and `exchange.py` puts them in the place of the former ones.
`raftstore/store/converted.py` is what a node knows of all this afterwards.
"""

from raftstore.manage.upgrade.convert import UpgradeOutcome, upgrade
from raftstore.manage.upgrade.log_ends import LogEnd, LogEndsMissing

__all__ = ["LogEnd", "LogEndsMissing", "UpgradeOutcome", "upgrade"]
