"""How large the shared table and one change of it may be. Both depend on the protocol level of the cluster."""

from __future__ import annotations

from raftstore import ops
from raftstore.members import LEVEL_MIN, ClusterMap

TABLE_ENTRIES_MAX = 32_768  # With the longest values, so many take about 40 MB.
LEVEL_1_TABLE_ENTRIES_MAX = 16_384


def table_entries_max(level: int) -> int:
    """Return how many entries the table may have at this protocol level."""
    return TABLE_ENTRIES_MAX if level > LEVEL_MIN else LEVEL_1_TABLE_ENTRIES_MAX


def greatest_change(cluster_map: ClusterMap | None) -> ops.TableChanges:
    """Return the bounds of one change of the table in a cluster with this map."""
    if cluster_map is None or cluster_map.level < ops.change_table_in_bulk.level:
        return ops.FEW_CHANGES
    has_room = int(dict(cluster_map.settings)["limits.entry_bytes_max"]) >= ops.BULK_ENTRY_BYTES_MIN
    return ops.MANY_CHANGES if has_room else ops.FEW_CHANGES


def operation_for(changes: object, cluster_map: ClusterMap | None) -> ops.Operation:
    """Return the operation for these changes. If there is none, that one's refusal names the bounds of the cluster."""
    if ops.FEW_CHANGES.allows(changes) or greatest_change(cluster_map) is ops.FEW_CHANGES:
        return ops.change_table
    return ops.change_table_in_bulk
