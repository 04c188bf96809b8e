"""Keeps a command from taking the disk space that a node needs."""

import shutil
from collections.abc import Mapping
from pathlib import Path

from raftstore.system.wording import byte_size

DRIFT_BYTES = 1 << 20  # Other programs may write this much between two measurements of one disk.


def why_no_room(directory: Path, size_bytes: int, reserves: Mapping[Path, int]) -> str | None:
    """Return why so many bytes may not be written to this directory, or None.

    `reserves` has the bytes that must stay free on the disks of some directories, which need not exist. Any other disk
    may be filled.
    """
    free_bytes = shutil.disk_usage(directory).free
    for place, reserve_bytes in reserves.items():
        if free_bytes - size_bytes < reserve_bytes and is_same_disk(directory, place):
            return (
                f"{directory} has only {byte_size(free_bytes)} free, and {byte_size(reserve_bytes)} must stay free for "
                f"a node, because {place} is on that disk"
            )
    return None


def is_same_disk(one: Path, other: Path) -> bool:
    """Return whether two directories exist, and share their free space.

    Device numbers cannot tell, because they differ between the subvolumes of btrfs, the datasets of ZFS, and a
    container's overlay and its volumes. But those all report the same free space.
    """
    try:
        return abs(_free_bytes(one) - _free_bytes(other)) <= DRIFT_BYTES
    except OSError:
        return False


def _free_bytes(directory: Path) -> int:
    try:
        directory.stat()
    except PermissionError:  # Only the node's user may enter the directories above it.
        return _free_bytes(directory.absolute().parent)
    return shutil.disk_usage(directory).free
