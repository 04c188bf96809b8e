"""Space in the shared table, which user entries share with the cluster's own: gateway reports and the rotated key.

A gateway that cannot report serves no clients, so users' entries must not crowd those out. From `RESERVE_LEVEL` on, the
cluster's entries may exceed `TABLE_ENTRIES_MAX` by `TABLE_RESERVE`, which also helps a table that is already full.
"""

from collections.abc import Mapping

from raftstore.members import ClusterMap
from raftstore.ownership.gateway_reports import GATEWAYS
from raftstore.protocol.gateway_names import ROTATED_KEY
from raftstore.protocol.ops import TABLE_ENTRIES_MAX

RESERVE_LEVEL = 4  # For replay only: below this level, a full table refused the cluster's own entries too.


def room_needed(entries: Mapping[str, bytes], changes: Mapping[str, bytes | None]) -> int:
    """Return the net number of user entries that these changes add. It is negative if they remove more."""
    return sum(
        int(value is not None) - int(name in entries)
        for name, value in changes.items()
        if name != ROTATED_KEY and not name.startswith(GATEWAYS)
    )


def has_reserve(cluster_map: ClusterMap | None) -> bool:
    """Return whether the cluster's own entries may exceed `TABLE_ENTRIES_MAX`."""
    return cluster_map is not None and cluster_map.level >= RESERVE_LEVEL


def room_left(entries: Mapping[str, bytes]) -> int:
    """Return how many entries a command may still add for users."""
    return max(0, TABLE_ENTRIES_MAX - len(entries))
