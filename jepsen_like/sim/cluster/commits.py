"""Checks that a node never infers from its log that an entry is committed, unless it is.

Such a node would stop for good once a leader replaced that entry. Few runs replace one, but every start can be checked.
"""

from collections.abc import Callable
from typing import Any


class Commits:
    """Tracks the highest commit index of each cluster. `poll` is called after each event of a process."""

    def __init__(self, violation: Callable[[str, str], None]) -> None:
        self._violation = violation
        self._highest: dict[str, int] = {}  # by cluster id

    def poll(self, core: Any) -> None:
        """Record the node's commit index, and check what it has inferred at its start."""
        raft = core.raft
        highest = self._highest.get(raft.cluster_id, 0)
        if raft.commit_index > highest:
            highest = self._highest[raft.cluster_id] = raft.commit_index
        if raft.proven_commit > highest:
            detail = f"{core.node_id} takes entry {raft.proven_commit} for committed, but only {highest} is"
            self._violation("proven_commit", detail)
