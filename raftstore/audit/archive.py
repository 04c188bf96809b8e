"""Moves a node's closed audit files into another directory, where no node deletes them. The node may be running."""

import errno
import os
from collections.abc import Iterator, Mapping
from contextlib import closing, suppress
from itertools import pairwise, zip_longest
from pathlib import Path

from raftstore.audit.archived import Span, remember
from raftstore.audit.gzip_blocks import compress_block
from raftstore.audit.lines import compressed, first_of, is_compressed
from raftstore.audit.losses import size_of
from raftstore.audit.read import BLOCK_BYTES, blocks_of, closed_files, list_files
from raftstore.errors import StorageError
from raftstore.storage.owned_disk import OwnedDisk, owner_of_data
from raftstore.system.disk import Disk, replace_file
from raftstore.system.file_owners import make_owned_directory
from raftstore.system.free_space import why_no_room
from raftstore.system.mounts import is_in_memory


def archive_files(source: Path, archive: Path, reserves: Mapping[Path, int] | None = None) -> int:
    """Move a node's files into the directory `archive`, compressed. Returns their number.

    The two newest stay, because a node may resume in either after a crash. So does an empty file, which marks a loss.
    After an interruption, call this again.

    Raises StorageError if the archive is less safe than the source, or would take one of the `reserves`, as
    `why_no_room` defines them. Raises OSError if it cannot be used, or holds different content under the same name.
    """
    _check_place(source, archive)
    disk = OwnedDisk()
    files = list_files(source, disk)
    _make_directory(archive, source, disk)
    moved = set()
    for path, following in pairwise(files[: len(closed_files(files)) + 1]):
        target = archive / compressed(path).name
        for name in dict.fromkeys((path, compressed(path))):  # The node may compress it at any moment.
            if _copy(name, target, reserves or {}, disk):
                _give_up(name, Span(first_of(path), first_of(following) - 1), disk)
                moved.add(target)
    return len(moved)


def _check_place(source: Path, archive: Path) -> None:
    if os.path.realpath(archive) == os.path.realpath(source):
        raise StorageError(f"{archive} is the node's own audit directory. Name another directory for the archive.")
    if is_in_memory(archive) and not is_in_memory(source):
        raise StorageError(
            f"{archive} is on a file system in memory, so a restart would lose the audit files. Nothing was moved. "
            "Name a directory on a disk, or set audit.archive to one."
        )


def _make_directory(archive: Path, source: Path, disk: Disk) -> None:
    for directory in reversed((archive, *archive.parents)):
        if not disk.exists(str(directory)):
            with suppress(FileExistsError):  # `makedirs` explains a link to nowhere.
                make_owned_directory(directory, owner_of_data(source))  # The node serves archived files too.
            disk.makedirs(str(directory))
    disk.makedirs(str(archive))


def _copy(path: Path, target: Path, reserves: Mapping[Path, int], disk: Disk) -> bool:
    """Copy one file, unless it is empty or gone. Returns whether the copy is durable."""
    try:
        if not any(_stored_blocks(path, disk)):
            return False
        # An interrupted call may have left it.
        if disk.exists(str(target)) and any(
            one != other for one, other in zip_longest(blocks_of(path, disk), blocks_of(target, disk))
        ):
            problem = "this archive belongs to an earlier data directory of the node; rename its directory"
            raise FileExistsError(errno.EEXIST, problem, str(target))
        if why := why_no_room(target.parent, size_of(path, disk) or 0, reserves):
            raise StorageError(f"{why}. {path.name} and later files were not moved. Archive to another disk.")
        blocks = _stored_blocks(path, disk)
        replace_file(disk, str(target), blocks if is_compressed(path) else map(compress_block, blocks))
    except FileNotFoundError:
        if disk.exists(str(path)):  # The archive has gone, and not this file.
            raise
        return False
    return True


def _give_up(path: Path, events: Span, disk: Disk) -> None:
    """Record that a file is in the archive, and delete it."""
    try:
        remember(path.parent, events, disk)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        _delete(path, disk)  # The disk is too full even for an empty file.
        remember(path.parent, events, disk)
    else:
        _delete(path, disk)


def _delete(path: Path, disk: Disk) -> None:
    with suppress(FileNotFoundError):  # The node has compressed or deleted it.
        disk.unlink(str(path))


def _stored_blocks(path: Path, disk: Disk) -> Iterator[bytes]:
    with closing(disk.open(str(path), read_only=True)) as file:
        for offset in range(0, file.size(), BLOCK_BYTES):
            yield file.pread(BLOCK_BYTES, offset)
