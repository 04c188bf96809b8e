"""Replaces a data directory's old files with the new ones, in a way that may be interrupted at any point.

    DATA/upgrading/     The new files are created here.
    DATA/format-1/      The old files are kept here.

Everything happens inside the data directory, because it may be a mount point. The file `identity` is replaced last, so
until everything else is in place, this release refuses to start and points to `raftstore upgrade`. The old log is moved
first. From then on the old release also refuses to start, so the new files cannot become outdated.
"""

from pathlib import Path

from raftstore.errors import StorageError
from raftstore.storage import converted
from raftstore.storage.wal_reading import read_file
from raftstore.system.disk import Disk, replace_file
from raftstore.system.foreign_links import remove_tree

STAGE = "upgrading"
KEPT = "format-1"
_REPLACED = ("wal", "snapshots", "hard_state", converted.FILE_NAME)  # in this order


def has_begun(disk: Disk, directory: Path) -> bool:
    """Return whether the new files are complete and the old log has been moved, so that `exchange` must continue."""
    return disk.exists(f"{directory}/{KEPT}/wal") and disk.exists(f"{directory}/{STAGE}/identity")


def where_converted(disk: Disk, directory: Path) -> str:
    """Return the directory that has the file `converted`, once the exchange has begun."""
    stage = f"{directory}/{STAGE}"
    return stage if disk.exists(f"{stage}/{converted.FILE_NAME}") else str(directory)


def check_room(disk: Disk, directory: Path) -> None:
    """Raise StorageError if files kept by an earlier conversion are in the way."""
    kept = f"{directory}/{KEPT}"
    if any(disk.exists(f"{kept}/{name}") for name in _REPLACED):
        raise StorageError(f"{kept}: the old files would go here, but it already contains files; move them away")


def empty_stage(directory: Path) -> str:
    """Remove what an interrupted attempt left behind, and return where to create the new files."""
    stage = directory / STAGE
    remove_tree(stage)
    return str(stage)


def exchange(disk: Disk, directory: Path) -> None:
    """Move the complete, synced files from the stage into place. After an interruption, call this again."""
    stage = f"{directory}/{STAGE}"
    kept = f"{directory}/{KEPT}"
    disk.makedirs(kept)
    replace_file(disk, f"{kept}/identity", read_file(disk, f"{directory}/identity"))
    for name in _REPLACED:
        if disk.exists(f"{stage}/{name}"):
            if disk.exists(f"{directory}/{name}"):
                _move(disk, name, str(directory), kept)
            _move(disk, name, stage, str(directory))
    _move(disk, "identity", stage, str(directory))
    empty_stage(directory)


def _move(disk: Disk, name: str, source: str, target: str) -> None:
    disk.rename(f"{source}/{name}", f"{target}/{name}")
    disk.sync_dir(target)
    disk.sync_dir(source)
