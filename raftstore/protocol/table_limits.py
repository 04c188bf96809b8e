"""The size limits for one change to the shared table, which depend on the size of a log entry."""

from raftstore.members import ClusterMap
from raftstore.protocol import ops


def greatest_change(cluster_map: ClusterMap | None) -> ops.TableChanges:
    """Return the limits for one table change in a cluster with this map."""
    if cluster_map is None:
        return ops.FEW_CHANGES
    has_room = int(dict(cluster_map.settings)["limits.entry_bytes_max"]) >= ops.BULK_ENTRY_BYTES_MIN
    return ops.MANY_CHANGES if has_room else ops.FEW_CHANGES


def operation_for(changes: object, cluster_map: ClusterMap | None) -> ops.Operation:
    """Return the operation for these changes. If none fits, return the one whose error names the cluster's limits."""
    if ops.FEW_CHANGES.allows(changes) or greatest_change(cluster_map) is ops.FEW_CHANGES:
        return ops.change_table
    return ops.change_table_in_bulk
