"""Writes files so that each gets its final name only when it is complete.

Until then it is a hidden part next to that name, `.NAME.part-RANDOM`. Only SIGKILL or a crash leaves a part behind, and
the next write to the same name removes it.

The files of a data directory go through `replace_file` in `disk.py` instead, because the simulator replaces their disk.
"""

import errno
import fcntl
import os
import re
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from raftstore.system.file_owners import FileOwner, give
from raftstore.system.foreign_links import Place, located
from raftstore.system.platform import sync_file
from raftstore.system.users import is_superuser

_READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH
_NAME_BYTES_IN_PART_MAX = 128  # The name of a part must fit even if the final name is as long as a name can be.


class WantedFile(NamedTuple):
    """A file to be written."""

    path: Path
    data: bytes
    mode: int


def write_atomically(path: Path, data: bytes, mode: int, *, apply_umask: bool = False, keep_owner: bool = True) -> None:
    """Write or replace one file, as `write_together` does."""
    write_together([WantedFile(path, data, mode)], overwrite=True, apply_umask=apply_umask, keep_owner=keep_owner)


def write_together(
    files: Sequence[WantedFile],
    *,
    overwrite: bool,
    apply_umask: bool = False,
    sync_directory: bool = True,
    keep_owner: bool = True,
) -> None:
    """Write files that belong together, such as a key and its certificate. A full disk or Ctrl-C leaves all or none.

    Even after a crash, readers see each file whole, either old or new. A file never has broader permissions than its
    mode, so a key is not exposed even briefly. With `overwrite`, a symlink is replaced rather than followed. Without
    it, this raises FileExistsError. Without `sync_directory`, a crash may undo the call even after it has returned.

    If root writes a file, it keeps its owner, and a new file goes to the owner of its directory. Without `keep_owner`
    it is root's. Raises ForeignLinkError if the directory is behind another user's link.
    """
    with ExitStack() as stack:
        parts = []
        for path, data, mode in files:
            place = stack.enter_context(located(path, follow=False))
            part = stack.enter_context(_part_for(place, mode))
            part.file.write(data)
            if not apply_umask:
                os.fchmod(part.file.fileno(), mode)
            if keep_owner and is_superuser():
                _pass_on(part.file.fileno(), place, mode)
            part.complete()
            parts.append(part)
        if overwrite:
            _replace_all(parts)
        else:
            _create_all(parts)
        if sync_directory:
            for part in parts:
                _sync_directory_of(part.place)


@contextmanager
def private_file(path: Path, *, overwrite: bool = False) -> Iterator[BinaryIO]:
    """Yield an empty file that only this user can read. If the block succeeds, it is durable under the name `path`.

    Without `overwrite`, this raises FileExistsError before the block, or after it if the name has been taken meanwhile.
    The user has chosen this path and no node reads the file, so links to its directory are followed whoever owns them.
    """
    place = Place(None, str(path), str(path))
    if not overwrite and place.status() is not None:
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(path))
    with _part_for(place, 0o600) as part:
        yield part.file
        part.complete()
        if overwrite:
            part.replace()
        else:
            _create_all([part])
        _sync_directory_of(place)


class _Part:
    """An open file at `aside` that is to get the name `place`."""

    def __init__(self, place: Place, aside: Place, file: BinaryIO) -> None:
        self.place = place
        self.file = file
        self._aside = aside
        self._identity = os.fstat(file.fileno())

    def complete(self) -> None:
        """Make the content durable, and close the file."""
        self.file.flush()
        sync_file(self.file.fileno())
        self.file.close()

    def has_name(self) -> bool:
        """Return whether the final name is that of this file."""
        found = self.place.status()
        return found is not None and os.path.samestat(found, self._identity)

    def replace(self) -> None:
        """Take the final name, even from another file."""
        directory = self.place.directory
        with _naming(self.place.path):
            os.replace(self._aside.name, self.place.name, src_dir_fd=directory, dst_dir_fd=directory)

    def create(self) -> None:
        """Take the final name. Raises FileExistsError if it is in use."""
        directory = self.place.directory
        try:
            os.link(
                self._aside.name, self.place.name, src_dir_fd=directory, dst_dir_fd=directory, follow_symlinks=False
            )
        except OSError:  # File systems without hard links differ in their errors. Any other cause recurs below.
            self._claim_and_replace()

    def _claim_and_replace(self) -> None:
        os.close(self.place.open(os.O_WRONLY | os.O_CREAT | os.O_EXCL))
        try:
            self.replace()
        except BaseException:
            _remove(self.place)
            raise


@contextmanager
def _part_for(place: Place, mode: int) -> Iterator[_Part]:
    name = os.fsencode(Path(place.name).name)[:_NAME_BYTES_IN_PART_MAX].decode(errors="ignore")
    prefix = f".{name}.part"
    part_name = re.compile(re.escape(prefix) + "(-[0-9a-f]{8})?")  # The directory may be full of the user's own files.
    with _naming(place.path):
        for left in _names_beside(place):
            if part_name.fullmatch(left) and not _is_being_written(place.sibling(left)):
                _remove(place.sibling(left))
    aside = place.sibling(f"{prefix}-{os.urandom(4).hex()}")  # unique, so that concurrent calls cannot collide
    try:
        with _naming(place.path), open(aside.open(os.O_RDWR | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
            with suppress(OSError):  # Not every file system has locks.
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            yield _Part(place, aside, file)
    finally:
        _remove(aside)


def _is_being_written(part: Place) -> bool:
    with suppress(OSError), open(part.open(os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
    return False


def _replace_all(parts: Sequence[_Part]) -> None:
    try:
        for part in parts:
            part.replace()
    except KeyboardInterrupt:
        if parts[0].has_name():  # The old file is gone, so the only way to a matching set is forward.
            for part in parts[1:]:
                if not part.has_name():
                    part.replace()
        raise


def _create_all(parts: Sequence[_Part]) -> None:
    try:
        for part in parts:
            part.create()
    except BaseException:
        for part in parts:
            if part.has_name():
                _remove(part.place)
        raise


def _sync_directory_of(place: Place) -> None:
    try:
        directory = place.sibling(".").open(os.O_RDONLY | os.O_DIRECTORY)
    except PermissionError:  # One can write to a directory that one cannot open.
        return
    try:
        sync_file(directory)
    finally:
        os.close(directory)


@contextmanager
def _naming(path: str) -> Iterator[None]:
    """Make an error name the file that the caller knows, where it would name a part, its directory or nothing."""
    try:
        yield
    except OSError as problem:
        named = problem.filename
        is_internal = named is None or ".part-" in Path(str(named)).name or Path(str(named)) == Path(path).parent
        if problem.errno is not None and is_internal:
            problem.filename = path
            del problem.filename2
        raise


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
    """Remove a name if possible. An error would hide that of the write, or make a complete file look failed."""
    with suppress(OSError):
        os.unlink(place.name, dir_fd=place.directory)
