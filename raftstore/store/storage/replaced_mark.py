"""The `replaced` file: a marker that keeps a node from starting once it has seen its cluster's successor.

The successor may be unreachable at the next start, and the old nodes could then form a majority again. Only the
existence of the file matters, so it has no format. Its text is informational, and deleting the file undoes its effect.
"""

from __future__ import annotations

from raftstore.errors import StorageError
from raftstore.system.disk import Disk, replace_file

FILE_NAME = "replaced"
CLUSTER_REPLACED = "CLUSTER_REPLACED"  # the reason with which the node stops, and refuses to start


def remedy(directory: str) -> str:
    """Return what an operator can do about a node with this marker."""
    return (
        f"to join the new cluster, move {directory} away and start the node again; to go back to the old cluster "
        f"instead, permanently stop all nodes of the new one, delete {directory}/{FILE_NAME} and start the node again"
    )


def write_replaced_mark(disk: Disk, directory: str, text: str) -> None:
    """Write the marker to the directory. It is durable on return."""
    replace_file(disk, f"{directory}/{FILE_NAME}", f"{text}\n".encode())


def has_replaced_mark(disk: Disk, directory: str) -> bool:
    """Return whether the directory contains the marker."""
    return disk.exists(f"{directory}/{FILE_NAME}")


def check_not_replaced(disk: Disk, directory: str) -> None:
    """Raise StorageError if the directory contains the marker, in which case no node may run on it."""
    if has_replaced_mark(disk, directory):
        raise StorageError(
            f"{CLUSTER_REPLACED}: {directory} contains data from a cluster that was replaced by `raftstore recover` "
            f"or `snapshot restore`; {remedy(directory)}"
        )
