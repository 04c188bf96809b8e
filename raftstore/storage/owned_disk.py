"""The disk for root's work on the data of a node that may run as another user.

What it creates belongs to that user, and it follows none of that user's links (raftstore/system/foreign_links.py).
"""

import os
from contextlib import suppress
from pathlib import Path

from raftstore.storage import identity
from raftstore.system.descriptors import RESERVE
from raftstore.system.disk import OsDisk, OsFile, sync_directory
from raftstore.system.file_owners import FileOwner, give, make_owned_directory
from raftstore.system.foreign_links import ForeignLinkError, Place, located
from raftstore.system.users import is_superuser


class OwnedDisk(OsDisk):
    """An `OsDisk` whose new files get the owner of their directory. Each method may raise ForeignLinkError."""

    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> OsFile:
        flags = os.O_RDONLY if read_only else os.O_RDWR
        with located(path) as place:
            if create:
                with suppress(FileExistsError):  # An existing file is never given away, because it could be anything.
                    return _create(place, flags)
            return OsFile(place.open(flags))

    def exists(self, path: str) -> bool:
        try:
            with located(path) as place:
                os.stat(place.name, dir_fd=place.directory, follow_symlinks=place.directory is None)
        except FileNotFoundError, NotADirectoryError:
            return False
        return True

    def listdir(self, path: str) -> list[str]:
        with located(path) as place:
            return place.listdir()

    def _mkdir(self, path: str) -> None:
        make_owned_directory(path, owner_of_data(Path(path).absolute().parent))

    def rename(self, old: str, new: str) -> None:
        with located(old, follow=False) as source, located(new, follow=False) as target:
            os.replace(source.name, target.name, src_dir_fd=source.directory, dst_dir_fd=target.directory)

    def unlink(self, path: str) -> None:
        with located(path, follow=False) as place:
            os.unlink(place.name, dir_fd=place.directory)

    def sync_dir(self, path: str) -> None:
        with located(path) as place:
            descriptor = place.open(os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_directory(descriptor)
        finally:
            RESERVE.close(descriptor)


def owner_of_data(directory: Path) -> FileOwner:
    """Return who gets the new files in a directory. If it does not exist yet, its parent decides."""
    try:
        with located(directory / identity.FILE_NAME, follow=False) as place:
            return _owner_beside(place)
    except FileNotFoundError:
        return owner_of_data(directory.absolute().parent)


def is_run_for_another(directory: Path) -> bool:
    """Return whether this process is root, and a node on this data directory needs an `OwnedDisk`.

    A node whose data is root's own follows any link to it, because a deployment may have a user of its own.
    """
    try:
        return is_superuser() and owner_of_data(directory).uid != 0
    except ForeignLinkError:
        path = directory / identity.FILE_NAME
        return not path.exists() or path.stat().st_uid != 0
    except OSError:
        return False  # Opening the directory reports it.


def _owner_beside(place: Place) -> FileOwner:
    """Return who should own a new file at this place.

    `identity` comes first, because a node may be able to write to a data directory only through its group.
    """
    return FileOwner.of(place.sibling(identity.FILE_NAME).status() or place.parent_status())


def _create(place: Place, flags: int) -> OsFile:
    owner = _owner_beside(place)
    file = OsFile(place.open(flags | os.O_CREAT | os.O_EXCL))
    try:
        give(file.fileno(), owner)
    except OSError:
        file.close()
        raise
    return file
