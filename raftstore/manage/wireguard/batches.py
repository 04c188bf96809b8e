"""How many changes to the shared table a command can send in one operation."""

from raftstore.config import ClusterConfig
from raftstore.members import ClusterMap
from raftstore.protocol.ops import FEW_CHANGES, TableChanges
from raftstore.protocol.table_limits import greatest_change


def batch_bounds(config: ClusterConfig, cluster_map: ClusterMap | None) -> TableChanges:
    """Return how much fits into one operation, and into one request to the API."""
    bounds = greatest_change(cluster_map)
    fits_request = 2 * bounds.bytes_max <= config.limits.api_body_bytes_max  # Base64 and JSON make it longer.
    return bounds if fits_request else FEW_CHANGES
