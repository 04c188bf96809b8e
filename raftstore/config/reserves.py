"""The free space that nodes need on their disks, and that commands leave to them."""

from pathlib import Path

from raftstore.config.cluster import ClusterConfig
from raftstore.config.tables import StorageTable

INSTALLED = Path("/var/lib/raftstore")  # An installed node keeps its data here, whichever cluster.conf a command reads.
AUDIT_RESERVE_BYTES = 4 << 20


def audit_reserve_bytes(storage: StorageTable) -> int:
    """Return the free space in the audit directory below which a node refuses new sessions, so as to lose no event.

    It is far less than the log needs, so that a small partition can hold a trail with a retention. Events are small,
    and wait in memory if the disk fills up after all.
    """
    return min(storage.disk_free_min_bytes, AUDIT_RESERVE_BYTES)


def reserves_of(config: ClusterConfig | None) -> dict[Path, int]:
    """Return the bytes that a command leaves free on the disk of each directory that a node may use on this machine.

    Beside a log, those are the node's reserve and its next segment.
    """
    storage = config.storage if config else StorageTable()
    nodes = config.nodes if config else ()
    logs = [*(node.data_dir for node in nodes), INSTALLED]
    for_trails = {node.audit_dir: 2 * audit_reserve_bytes(storage) for node in nodes}
    return dict.fromkeys(logs, storage.disk_free_min_bytes + storage.wal_segment_bytes) | for_trails
