"""Atomically replaces files that hold keys or that a running program reads.

The files of a data directory go through `replace_file` in `disk.py` instead, because the simulator replaces their disk.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from pathlib import Path

from raftstore.system.file_owners import FileOwner, give
from raftstore.system.foreign_links import Place, located
from raftstore.system.platform import sync_file
from raftstore.system.users import is_superuser

_READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH


def write_atomically(
    path: Path,
    data: bytes,
    mode: int,
    *,
    apply_umask: bool = False,
    sync_directory: bool = True,
    keep_owner: bool = True,
) -> None:
    """Write a file with this mode. Even after a crash, readers see the old file or the new one, never a partial one.

    The file never has broader permissions, so a key is not exposed even briefly. A symlink at `path` is replaced rather
    than followed. Temporary files left by an interrupted call are removed by the next one. Without `sync_directory`, a
    crash may bring back the old file even after the call has returned.

    If root writes the file, it keeps its owner, and a new file goes to the owner of its directory. Without `keep_owner`
    it is root's. Raises ForeignLinkError if the directory is behind another user's link.
    """
    prefix = f".{path.name}.part"
    with located(path, follow=False) as place:
        for left in _names_beside(place):
            if left.startswith(prefix):
                _remove(place.sibling(left))
        aside = place.sibling(f"{prefix}-{os.urandom(4).hex()}")  # unique, so that concurrent calls cannot collide
        try:
            with open(aside.open(os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
                file.write(data)
                file.flush()
                if not apply_umask:
                    os.fchmod(file.fileno(), mode)
                if keep_owner and is_superuser():
                    _pass_on(file.fileno(), place, mode)
                sync_file(file.fileno())
            os.replace(aside.name, place.name, src_dir_fd=place.directory, dst_dir_fd=place.directory)
        finally:
            _remove(aside)
        if sync_directory:
            directory = place.sibling(".").open(os.O_RDONLY | os.O_DIRECTORY)
            try:
                sync_file(directory)
            finally:
                os.close(directory)


def _pass_on(descriptor: int, place: Place, mode: int) -> None:
    """Let those who could read the file at `place` read its successor. A key never stays readable for everyone."""
    previous = place.status()
    if previous is None or not stat.S_ISREG(previous.st_mode):
        directory = FileOwner.of(place.parent_status())
        if mode & stat.S_IROTH or not _has_key_of_another(place, directory.uid):
            give(descriptor, directory)
        return
    give(descriptor, FileOwner.of(previous))
    readers = previous.st_mode & _READ_BY_OTHERS
    is_shared_with_group = readers == stat.S_IRGRP and previous.st_gid != os.getegid()
    if mode & stat.S_IROTH or is_shared_with_group:
        os.fchmod(descriptor, stat.S_IMODE(os.fstat(descriptor).st_mode) | readers)


def _has_key_of_another(place: Place, uid: int) -> bool:
    """Whether a key here is kept from this user, as ca.key may be. A new secret may derive from it, or succeed it."""
    keys = (place.sibling(name).status() for name in _names_beside(place) if name.endswith(".key"))
    return any(key is not None and key.st_uid != uid for key in keys)


def _names_beside(place: Place) -> list[str]:
    try:
        return place.sibling(".").listdir()
    except PermissionError:  # One can write to a directory that one cannot list.
        return []


def _remove(place: Place) -> None:
    with suppress(FileNotFoundError):
        os.unlink(place.name, dir_fd=place.directory)
