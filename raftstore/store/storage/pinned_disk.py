"""Keeps a node from using any directory other than the one that it has locked.

A volume that is mounted late, a changed symlink or a restored backup can put another directory at the same path. The
open files would stay in the previous one, and new files would go to the new one, so that neither has the whole log.
`PinnedDisk` therefore checks the path before each call that changes a directory, and before `free_bytes`, which the
node calls twice a second. All of these run on the storage and audit threads, and never on the event loop.

The check compares device and inode of the directory and of `hard_state`. The store keeps that file open, so no other
file can get its inode. The file `lock` would not do, because people delete lock files.

Stopping grants nothing, so it is always safe. But a false alarm could stop all nodes at once. Errors other than "no
such file" are therefore ignored, and a missing directory gets some time to come back.
"""

from __future__ import annotations

import errno
import os
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto

from raftstore.errors import StorageError
from raftstore.store.storage import hard_state
from raftstore.store.storage.identity import read_identity
from raftstore.system.disk import Disk, File, replace_file

DIRECTORY_CHANGED = "DIRECTORY_CHANGED"  # The path now points to another data directory, on which the node may restart.
DIRECTORY_COPIED = "DIRECTORY_COPIED"  # It points to a copy, which has the same seat and may have forgotten votes.
DIRECTORY_LOST = "DIRECTORY_LOST"  # It points to no data directory. A restart could find a half-restored copy.

COPY_MARK = "copied"  # Only the existence of this file counts, so it has no format.
MISSING_CHECKS_MAX = 20  # how many times a missing directory is checked for before the node stops
MISSING_PAUSE_S = 0.1

Inode = tuple[int, int]  # with its device


class _Found(Enum):
    """What is at the pinned paths."""

    NO_CHANGE = auto()
    NOTHING = auto()
    OTHER_INODE = auto()


class PinnedDisk:
    """A real `Disk` that refuses all changes once `directory` is no longer the one that was locked through it.

    `on_change` then gets the kind of the event and a message, once, on any thread.
    """

    def __init__(self, disk: Disk, directory: str, on_change: Callable[[str, str], None]) -> None:
        self._disk = disk
        self._directory = directory
        self._on_change = on_change
        self._pinned: dict[str, Inode] = {}
        self._store_id: int | None = None  # None while the store is being opened
        self._free_bytes = 0
        self._checking = threading.Lock()
        self.has_changed = False

    def pin(self, store_id: int) -> None:
        """Finish opening the store. From now on a change is reported. Raises StorageError if one already happened."""
        path = f"{self._directory}/{hard_state.FILE_NAME}"
        try:
            self._check()
            self._pinned[path] = _inode(path)
            self._free_bytes = self._disk.free_bytes(self._directory)
        except OSError as problem:
            raise StorageError(f"{self._directory}: opening the data directory failed: {problem}") from problem
        self._store_id = store_id

    # --- Disk
    def lock(self, path: str) -> Callable[[], None]:
        self._pinned[self._directory] = _inode(self._directory)
        return self._disk.lock(path)

    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> File:
        if not read_only:
            self._check()
        return self._disk.open(path, create=create, read_only=read_only)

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

    def unlink(self, path: str) -> None:
        self._check()
        self._disk.unlink(path)

    def sync_dir(self, path: str) -> None:
        self._disk.sync_dir(path)
        self._check()  # afterwards, because the caller is about to rely on the names in this directory

    def free_bytes(self, path: str) -> int:
        """Return the previous result after an error. If the disk has really failed, the next write shows it."""
        self._check()
        with suppress(OSError):
            self._free_bytes = self._disk.free_bytes(path)
        return self._free_bytes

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
        for _ in range(MISSING_CHECKS_MAX):
            if self._compare() is _Found.NO_CHANGE:
                return
            store_id = self._store_id_at_path()
            if store_id is not None and self._compare() is _Found.OTHER_INODE:  # Ours may have come back meanwhile.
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
        try:
            is_same = all(_inode(path) == inode for path, inode in self._pinned.items())
        except (FileNotFoundError, NotADirectoryError):
            return _Found.NOTHING
        except OSError:
            return _Found.NO_CHANGE
        return _Found.NO_CHANGE if is_same else _Found.OTHER_INODE

    def _store_id_at_path(self) -> int | None:
        with suppress(OSError, StorageError):
            if identity := read_identity(self._disk, self._directory):
                return identity.store_id
        return None

    def _mark_copy(self) -> str:
        """Mark the copy and return the message. A reboot or a container runtime restarts a node after any exit."""
        detail = _copied(self._directory)
        try:
            replace_file(self._disk, f"{self._directory}/{COPY_MARK}", f"{detail}\n".encode())
        except OSError as problem:
            detail += f"; that file could not be written ({problem}), so make sure that the node does not start again"
        return detail


def check_not_copied(disk: Disk, directory: str) -> None:
    """Raise StorageError if a running node has found this directory to be a copy of its own."""
    if disk.exists(f"{directory}/{COPY_MARK}"):
        raise StorageError(f"{DIRECTORY_COPIED}: {_copied(directory)}")


def _inode(path: str) -> Inode:
    found = os.stat(path)
    return found.st_dev, found.st_ino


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
        f"{directory} is a copy that replaced the data directory while the node ran, so it may lack votes and "
        "acknowledged changes; put the original back, or move the copy away so that the node gets the state from the "
        f"other nodes; delete {directory}/{COPY_MARK} only if you are sure that the copy lacks nothing"
    )
