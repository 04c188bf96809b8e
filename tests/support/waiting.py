"""The former place of the names that are now in `raftstore.testing.waiting` and `tests.support.effort`."""

from raftstore.testing.waiting import PATIENCE_S, POLL_S, until
from tests.support.effort import BUSY_TIMING

__all__ = ["BUSY_TIMING", "PATIENCE_S", "POLL_S", "until"]
