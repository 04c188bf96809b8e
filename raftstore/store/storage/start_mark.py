"""The file `first_start`: the mark that `raftstore init` leaves in each data directory of a cluster on one machine.

The marks of all nodes together stand for the operator's `raftstore bootstrap`. One mark alone means nothing.
raftstore/store/node/first_start.py says when they count, and why they cannot begin a second cluster.
"""

from __future__ import annotations

import json
from typing import NamedTuple

from raftstore.store.storage.wal_reading import read_file
from raftstore.system.disk import Disk, replace_file

FILE_NAME = "first_start"
FORMAT_VERSION = 1


class StartMark(NamedTuple):
    """For which node a mark was made, and with which nodes that one may begin a cluster. `nodes` are sorted."""

    node_id: str
    nodes: tuple[str, ...]


def write_mark(disk: Disk, directory: str, mark: StartMark) -> None:
    """Make the directory if it is missing, and leave the mark in it. The caller has asked `is_unused`."""
    disk.makedirs(directory)
    text = json.dumps({"format_version": FORMAT_VERSION, **mark._asdict()}) + "\n"
    replace_file(disk, f"{directory}/{FILE_NAME}", text.encode())


def read_mark(disk: Disk, directory: str) -> StartMark | None:
    """Return the mark in the directory, or None if there is none. A file of another format is no mark."""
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
    """Remove the mark, if there is one. This is durable on return."""
    if read_mark(disk, directory) is not None:
        disk.unlink(f"{directory}/{FILE_NAME}")
        disk.sync_dir(directory)


def is_unused(disk: Disk, directory: str) -> bool:
    """Return whether the directory is missing, is empty, or holds nothing but a mark."""
    names = disk.listdir(directory) if disk.exists(directory) else []
    return not names or (names == [FILE_NAME] and read_mark(disk, directory) is not None)
