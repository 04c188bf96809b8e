"""The `first_start` file: a marker that `raftstore init` leaves in each data directory of a single-machine cluster.

Together, the markers of all nodes stand in for the operator's `raftstore bootstrap`. One marker alone means nothing.
raftstore/store/node/disk/first_start.py explains when they count, and why they cannot bootstrap a second cluster.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from raftstore.store.storage.wal_reading import read_file
from raftstore.system.disk import Disk, replace_file

FILE_NAME = "first_start"
FORMAT_VERSION = 1


class StartMark(NamedTuple):
    """The node that a marker is for, and the nodes with which it may bootstrap a cluster. `nodes` is sorted."""

    node_id: str
    nodes: tuple[str, ...]


def write_mark(disk: Disk, directory: str, mark: StartMark) -> None:
    """Create the directory if it is missing, and write the marker to it. The caller has checked `is_unused`."""
    disk.makedirs(directory)
    text = json.dumps({"format_version": FORMAT_VERSION, **mark._asdict()}) + "\n"
    replace_file(disk, f"{directory}/{FILE_NAME}", text.encode())


def read_mark(disk: Disk, directory: str) -> StartMark | None:
    """Return the marker in the directory, or None if there is none. A file in another format is not a marker."""
    path = f"{directory}/{FILE_NAME}"
    if not disk.exists(path):
        return None
    try:
        fields = json.loads(read_file(disk, path))
    except ValueError:
        return None
    match fields:
        case {"format_version": version, "node_id": str(node_id), "nodes": list(nodes)} if version == FORMAT_VERSION:
            return StartMark(node_id, tuple(nodes))
        case _:
            return None


def remove_mark(disk: Disk, directory: str) -> None:
    """Remove the marker, if there is one. This is durable on return."""
    if read_mark(disk, directory) is not None:
        disk.unlink(f"{directory}/{FILE_NAME}")
        disk.sync_dir(directory)


def is_unused(disk: Disk, directory: str) -> bool:
    """Return whether the directory is missing, is empty, or holds nothing but a marker."""
    names = disk.listdir(directory) if disk.exists(directory) else []
    return not names or (names == [FILE_NAME] and read_mark(disk, directory) is not None)
