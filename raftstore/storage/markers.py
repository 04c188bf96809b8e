"""The marker files of a data directory, which decide whether and how a node starts on it.

**`first_start`** is left by `raftstore init` in each data directory of a single-machine cluster. Together, the markers
of all nodes stand in for the operator's `raftstore bootstrap`. One marker alone means nothing.
raftstore/node/disk/first_start.py explains when they count, and why they cannot bootstrap a second cluster.

**`replaced`** keeps a node from starting once it has seen its cluster's successor. The successor may be unreachable at
the next start, and the old nodes could then form a majority again.

**`copied`** keeps a node from starting on a directory that was found to be a copy. A copy has the original's seat, but
may have forgotten its votes. It is recognized only while the original runs, and a reboot or a container runtime
restarts a node after any exit.

**`forgotten_commits`** keeps a node from starting once it has found that its cluster has forgotten committed entries
(raftstore/core/forgotten.py).

The last three have no format, because only their existence matters. Their text is informational, and deleting the
file undoes its effect.
"""

import json
from typing import NamedTuple

from raftstore.errors import StorageError
from raftstore.members.rivals import Evidence
from raftstore.storage.wal_reading import read_file
from raftstore.system.disk import Disk, replace_file
from raftstore.system.shell import quoted, shell_command

START_MARK = "first_start"
START_MARK_FORMAT = 1

REPLACED_MARK = "replaced"
CLUSTER_REPLACED = "CLUSTER_REPLACED"  # the reason with which the node stops, and refuses to start

COPY_MARK = "copied"
DIRECTORY_COPIED = "DIRECTORY_COPIED"  # the reason with which a node refuses to start on a copy

FORGOTTEN_MARK = "forgotten_commits"
COMMITS_FORGOTTEN = "COMMITS_FORGOTTEN"  # the reason with which the node stops, and refuses to start


class StartMark(NamedTuple):
    """The node that a marker is for, and the nodes with which it may bootstrap a cluster. `nodes` is sorted."""

    node_id: str
    nodes: tuple[str, ...]


def write_start_mark(disk: Disk, directory: str, mark: StartMark) -> None:
    """Create the directory if it is missing, and write the marker to it. The caller has checked `is_unused`."""
    disk.makedirs(directory)
    text = json.dumps({"format_version": START_MARK_FORMAT, **mark._asdict()}) + "\n"
    replace_file(disk, f"{directory}/{START_MARK}", text.encode())


def read_start_mark(disk: Disk, directory: str) -> StartMark | None:
    """Return the marker in the directory, or None if there is none. A file in another format is not a marker."""
    path = f"{directory}/{START_MARK}"
    if not disk.exists(path):
        return None
    try:
        fields = json.loads(read_file(disk, path))
    except ValueError:
        return None
    match fields:
        case {"format_version": version, "node_id": str(node_id), "nodes": list(nodes)} if version == START_MARK_FORMAT:
            return StartMark(node_id, tuple(nodes))
        case _:
            return None


def remove_start_mark(disk: Disk, directory: str) -> None:
    """Remove the marker, if there is one. This is durable on return."""
    if read_start_mark(disk, directory) is not None:
        disk.unlink(f"{directory}/{START_MARK}")
        disk.sync_dir(directory)


def is_unused(disk: Disk, directory: str) -> bool:
    """Return whether the directory is missing, is empty, or holds nothing but a marker."""
    names = disk.listdir(directory) if disk.exists(directory) else []
    return not names or (names == [START_MARK] and read_start_mark(disk, directory) is not None)


def remedy_for_replaced(directory: str) -> str:
    """Return what an operator can do about a node with this marker."""
    return (
        f"to join the new cluster, move {directory} away and start the node again; to go back to the old cluster "
        f"instead, permanently stop all nodes of the new one, delete {directory}/{REPLACED_MARK} and start the node "
        "again"
    )


def write_replaced_mark(disk: Disk, directory: str, text: str) -> None:
    """Write the marker to the directory. It is durable on return."""
    replace_file(disk, f"{directory}/{REPLACED_MARK}", f"{text}\n".encode())


def has_replaced_mark(disk: Disk, directory: str) -> bool:
    """Return whether the directory contains the marker."""
    return disk.exists(f"{directory}/{REPLACED_MARK}")


def _check_not_replaced(disk: Disk, directory: str) -> None:
    if has_replaced_mark(disk, directory):
        raise StorageError(
            f"{CLUSTER_REPLACED}: {directory} contains data from a cluster that was replaced by `raftstore recover` "
            f"or `snapshot restore`; {remedy_for_replaced(directory)}"
        )


def remedy_for_copy(evidence: int, node_id: str, address: str, mark: str | None) -> str:
    """Return what to do about a refused process. `address` is its own in cluster.conf, and `mark` the file, if any."""
    if evidence == Evidence.TWO_ADDRESSES:
        update = shell_command("raftstore member update", node_id, options=f"--address {quoted(address)}")
        steps = f"run `{update}`"
    else:
        steps = "make that address lead here" + ("" if mark is None else f", delete {mark}")
    return (
        "if this machine is a copy, disable the service here; "
        f"if it is the real node, stop the other process, {steps}, and start this node again"
    )


def write_copy_mark(disk: Disk, directory: str, text: str) -> None:
    """Write the marker to the directory. It is durable on return."""
    replace_file(disk, f"{directory}/{COPY_MARK}", f"{text}\n".encode())


def _check_not_copied(disk: Disk, directory: str) -> None:
    mark = f"{directory}/{COPY_MARK}"
    if disk.exists(mark):
        raise StorageError(
            f"{DIRECTORY_COPIED}: {mark} says that this directory is a copy, which may lack votes and acknowledged "
            "changes: a peer has refused its node as a duplicate, or its files were replaced while the node ran; that "
            "file says which, and what to do; if this is the real node with all its data, and no other process has "
            f"its id, delete {mark} and start the node again"
        )


def remedy_for_forgotten(directory: str) -> str:
    """Return what an operator can do about a node that has entries which its cluster has forgotten."""
    return (
        "a majority was probably started from old copies of its disks; to go back to this node's data, stop all nodes "
        f"and run `raftstore recover` here; to give that data up instead, move {directory} away and start the node"
    )


def write_forgotten_mark(disk: Disk, directory: str, text: str) -> None:
    """Write the marker to the directory. It is durable on return."""
    replace_file(disk, f"{directory}/{FORGOTTEN_MARK}", f"{text}\n".encode())


def check_may_start(disk: Disk, directory: str) -> None:
    """Raise StorageError if the directory contains a marker that keeps nodes from running on it."""
    _check_not_replaced(disk, directory)
    _check_not_copied(disk, directory)
    if disk.exists(f"{directory}/{FORGOTTEN_MARK}"):
        raise StorageError(
            f"{COMMITS_FORGOTTEN}: {directory} contains committed changes that its cluster has forgotten; "
            + remedy_for_forgotten(directory)
        )
