"""Converts data directories from data format 1. `raftstore upgrade` calls `upgrade`.

`convert.py` has the steps, and the argument for why nothing is lost and no session gets a second owner. It reads an old
directory with `old_directory.py`, and its snapshot with `old_state.py`. `replay.py` applies the rest of the log, and
`log_ends.py` chooses the authoritative log. `trails.py` completes the audit files, `new_directory.py` creates the new
files, and `exchange.py` swaps them in. `raftstore/storage/converted.py` is what a node knows about all this afterwards.
"""

from raftstore.manage.upgrade.convert import UpgradeOutcome, upgrade
from raftstore.manage.upgrade.log_ends import LogEnd, LogEndsMissing

__all__ = ["LogEnd", "LogEndsMissing", "UpgradeOutcome", "upgrade"]
