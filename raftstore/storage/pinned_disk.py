"""Keeps a node from using any directory other than the one that it has locked.

A volume that is mounted late, a changed symlink or a restored backup can put another directory at the same path. The
open files would stay in the previous one, and new files would go to the new one, so that neither has the whole log.
`PinnedDisk` therefore checks the path before each call that changes a directory, and before `free_bytes`, which the
node calls twice a second. It checks once more before it unlocks the directory, so that a restart cannot outrun it. None
of this runs on the event loop.

The check compares device and inode of the directory, of `hard_state` and of the newest log segment. Both files count,
because rsync replaces only those that have changed. The store keeps them open, so no other file can get their inodes.
The file `lock` would not do, because people delete lock files.

The newest audit file stays open too, but no promise to another node rests on it. If it is replaced or deleted, only its
own `size` fails. The audit writer asks for that before each write, and then continues in a new file.

Stopping grants nothing, so it is always safe. But a false alarm could stop all nodes at once. Errors other than "no
such file" are therefore ignored, and a missing directory gets some time to come back.

**What it cannot see.** Until the next check the node still acknowledges writes. The check misses files that are
overwritten in place, changes to files that the node has finished writing, and a copy that is put back while the node is
stopped. A restore can also delete the marker `copied`.
"""

import errno
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple

from raftstore.errors import StorageError
from raftstore.storage import hard_state
from raftstore.storage.identity import read_identity
from raftstore.storage.markers import COPY_MARK, DIRECTORY_COPIED, write_copy_mark
from raftstore.storage.wal_reading import SEGMENT_SUFFIX
from raftstore.system.disk import Disk, File

DIRECTORY_CHANGED = "DIRECTORY_CHANGED"  # The path now points to another data directory, on which the node may restart.
DIRECTORY_LOST = "DIRECTORY_LOST"  # It points to no data directory. A restart could find a half-restored copy.

AUDIT_SUFFIX = ".jsonl"
MISSING_CHECKS_MAX = 20  # how many times a missing directory or file is checked for before the node stops
MISSING_PAUSE_S = 0.1

Inode = tuple[int, int]  # with its device


class NameLostError(OSError):
    """The audit file that is being written was renamed, replaced or deleted."""


class _Found(Enum):
    """What is at the pinned paths."""

    NO_CHANGE = auto()
    NOTHING = auto()
    OTHER_INODE = auto()


class _Pin(NamedTuple):
    """A path, and the inode that it must keep pointing to."""

    path: str
    inode: Inode


class _CheckedFile:
    """A `File` that calls `check_directory` after each sync, and `check_name` before it tells its size."""

    def __init__(self, file: File, check_directory: Callable[[], None], check_name: Callable[[], None]) -> None:
        self._file = file
        self._check_directory = check_directory
        self._check_name = check_name

    def datasync(self) -> None:
        self._file.datasync()
        self._check_directory()

    def pwrite(self, data: bytes, offset: int) -> None:
        self._file.pwrite(data, offset)

    def pread(self, size: int, offset: int) -> bytes:
        return self._file.pread(size, offset)

    def preallocate(self, size: int) -> None:
        self._file.preallocate(size)

    def truncate(self, size: int) -> None:
        self._file.truncate(size)

    def size(self) -> int:
        self._check_name()
        return self._file.size()

    def close(self) -> None:
        self._file.close()


class PinnedDisk:
    """A real `Disk` that refuses all changes once `directory` is no longer the one that was locked through it.

    `on_change` then gets the kind of the event and a message, once, on any thread.
    """

    def __init__(self, disk: Disk, directory: str, on_change: Callable[[str, str], None]) -> None:
        self._disk = disk
        self._directory = directory
        self._on_change = on_change
        self._pins: list[_Pin] = []  # the directory and `hard_state`
        self._segment: _Pin | None = None  # the log segment that is being written
        self._audit_file: _Pin | None = None  # the audit file that is being written
        self._store_id: int | None = None  # None while the store is being opened
        self._free_bytes: dict[str, int] = {}  # by path, because the audit files may be on another disk
        self._checking = threading.Lock()
        self.has_changed = False

    def pin(self, store_id: int) -> None:
        """Finish opening the store. From now on a change is reported. Raises StorageError if one already happened."""
        path = f"{self._directory}/{hard_state.FILE_NAME}"
        try:
            self._check()
            self._pins.append(_pin(path))
            self._free_bytes[self._directory] = self._disk.free_bytes(self._directory)
        except OSError as problem:
            raise StorageError(f"{self._directory}: opening the data directory failed: {problem}") from problem
        self._store_id = store_id

    # --- Disk
    def lock(self, path: str) -> Callable[[], None]:
        self._pins.append(_pin(self._directory))
        unlock = self._disk.lock(path)

        def check_and_unlock() -> None:
            if self._store_id_at_path() is not None:  # Otherwise there is no copy to mark.
                with suppress(OSError):  # `on_change` has reported it.
                    self._check()
            unlock()

        return check_and_unlock

    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> File:
        if read_only:
            return self._disk.open(path, create=create, read_only=True)
        self._check()
        if path.endswith(AUDIT_SUFFIX):
            return self._open_audit_file(path, create)
        file = self._disk.open(path, create=create)
        self._follow_log(path)
        return file

    def exists(self, path: str) -> bool:
        return self._disk.exists(path)

    def listdir(self, path: str) -> list[str]:
        return self._disk.listdir(path)

    def makedirs(self, path: str) -> None:
        self._check()
        self._disk.makedirs(path)

    def rename(self, old: str, new: str) -> None:
        self._check()
        self._disk.rename(old, new)
        self._follow_log(new)

    def unlink(self, path: str) -> None:
        self._check()
        self._disk.unlink(path)
        if self._audit_file is not None and self._audit_file.path == path:  # The node itself has removed it.
            self._audit_file = None

    def sync_dir(self, path: str) -> None:
        self._disk.sync_dir(path)
        self._check()  # afterwards, because the caller is about to rely on the names in this directory

    def free_bytes(self, path: str) -> int:
        """Return the previous result after an error. If the disk has really failed, the next write shows it."""
        self._check()
        try:
            self._free_bytes[path] = self._disk.free_bytes(path)
        except OSError:
            if path not in self._free_bytes:
                raise
        return self._free_bytes[path]

    def free_inodes(self, path: str) -> int | None:
        """Return None after an error, which `free_bytes` forgives too."""
        try:
            return self._disk.free_inodes(path)
        except OSError:
            return None

    # --- the files that are being appended to
    def _follow_log(self, path: str) -> None:
        """Pin `path` if it is a segment. The log opens or names only its newest one, and deletes only older ones."""
        if path.endswith(SEGMENT_SUFFIX):
            with self._checking:  # No check may still be looking for the previous one when the log deletes it.
                self._segment = _try_pin(path)

    def _open_audit_file(self, path: str, create: bool) -> File:
        if not create:  # The writer reopens its file after a failed sync, and must not continue in another one.
            self._check_audit_file()
        file = self._disk.open(path, create=create)
        self._audit_file = _try_pin(path)
        return _CheckedFile(file, self._check, self._check_audit_file)

    def _check_audit_file(self) -> None:
        self._check()  # first, because it waits for a directory that is missing only briefly
        pin = self._audit_file
        if pin is not None and _look_up([pin]) is not _Found.NO_CHANGE:
            raise NameLostError(errno.ESTALE, "the audit file was renamed, replaced or deleted", pin.path)

    # --- the check
    def _check(self) -> None:
        with self._checking:
            if not self.has_changed:
                self._verify_path()
        if self.has_changed:
            raise OSError(errno.ESTALE, "this is no longer the directory that the node opened", self._directory)

    def _verify_path(self) -> None:
        if self._store_id is None:
            self.has_changed = self._compare() is not _Found.NO_CHANGE
            return
        for checks_left in reversed(range(MISSING_CHECKS_MAX)):
            if self._compare() is _Found.NO_CHANGE:
                return
            store_id = self._store_id_at_path()
            found = self._compare()  # Ours may have come back meanwhile.
            if found is _Found.NO_CHANGE:
                return
            # A directory that keeps lacking a file counts as a copy, because a shorter log can look complete.
            if store_id is not None and (found is _Found.OTHER_INODE or not checks_left):
                if store_id == self._store_id:
                    self._fail(DIRECTORY_COPIED, self._mark_copy())
                else:
                    self._fail(DIRECTORY_CHANGED, _changed(self._directory))
                return
            time.sleep(MISSING_PAUSE_S)
        self._fail(DIRECTORY_LOST, _lost(self._directory))

    def _fail(self, kind: str, detail: str) -> None:
        self._on_change(kind, detail)  # first, so that the node stops for this reason and not for a refused write
        self.has_changed = True

    def _compare(self) -> _Found:
        return _look_up(self._pins if self._segment is None else [*self._pins, self._segment])

    def _store_id_at_path(self) -> int | None:
        with suppress(OSError, StorageError):
            if identity := read_identity(self._disk, self._directory):
                return identity.store_id
        return None

    def _mark_copy(self) -> str:
        """Mark the copy and return the message."""
        detail = _copied(self._directory)
        try:
            write_copy_mark(self._disk, self._directory, detail)
        except OSError as problem:
            detail += f"; that file could not be written ({problem}), so make sure that the node does not start again"
        return detail


def _pin(path: str) -> _Pin:
    found = os.stat(path)
    return _Pin(path, (found.st_dev, found.st_ino))


def _try_pin(path: str) -> _Pin | None:
    """Pin a file that the node has just opened or named. After an error it goes unwatched, which stops no node."""
    try:
        return _pin(path)
    except OSError:
        return None


def _look_up(pins: list[_Pin]) -> _Found:
    try:
        is_same = all(_pin(pin.path) == pin for pin in pins)
    except FileNotFoundError, NotADirectoryError:
        return _Found.NOTHING
    except OSError:
        return _Found.NO_CHANGE
    return _Found.NO_CHANGE if is_same else _Found.OTHER_INODE


def _changed(directory: str) -> str:
    return (
        f"{directory} is now a different data directory than when the node started, perhaps because a volume was "
        "mounted late; start the node again to use that one"
    )


def _lost(directory: str) -> str:
    return (
        f"{directory} no longer contains this node's data, because it was moved, deleted, unmounted or covered by a "
        "mount; put the data back before you start the node, or it will start with an empty directory"
    )


def _copied(directory: str) -> str:
    return (
        f"{directory} is a copy that replaced the data directory while the node ran, or its log or hard_state was "
        "replaced or deleted then, so it may lack votes and acknowledged changes; put the original back, or move this "
        "directory away so that the node gets the state from the other nodes; "
        f"delete {directory}/{COPY_MARK} only if you are sure that nothing is missing"
    )
