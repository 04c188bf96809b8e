"""In-memory files and directories that track what is durable and what a power loss may destroy.

Two disks build on this module. The simulator's disk takes virtual time (`disk.py`), and the one in the storage tests
loses power during a chosen call. Each decides when a change fails and when a sync completes.
"""

import errno
import posixpath
from abc import ABC, abstractmethod
from collections.abc import Callable
from random import Random
from typing import NamedTuple

TORN_STEPS = (1, 7, 64, 512)  # sizes of the surviving pieces of a torn write
ROOMY_BYTES = 1 << 40  # the size of a disk with plenty of space


class Change(NamedTuple):
    """One change to a file's contents: a write, an extension or a truncation."""

    kind: str
    offset: int
    data: bytes
    at: int


class NameChange(NamedTuple):
    """One change to a directory. `inode` is None for a removal, and `old` is the previous name in a rename."""

    path: str
    inode: Inode | None
    old: str | None
    at: int


class Inode:
    """A file: its durable contents, its visible contents, and the changes between the two."""

    __slots__ = ("current", "durable", "syncing", "unsynced")

    def __init__(self, content: bytes | bytearray = b"") -> None:
        self.durable = bytearray(content)
        self.current = bytearray(content)
        self.unsynced: list[Change] = []
        self.syncing: list[tuple[int, list[Change]]] = []  # (when the sync completes, what it covers)

    def change(self, change: Change) -> None:
        """Make a change that is visible immediately but is not durable."""
        apply_change(self.current, change)
        self.unsynced.append(change)

    def sync(self, done_at: int) -> None:
        """Start syncing all changes so far."""
        self.syncing.append((done_at, self.unsynced))
        self.unsynced = []

    def fail_sync(self) -> None:
        """Simulate a failed fsync: the changes stay readable, but will never be written."""
        self.unsynced = []

    def settle(self, now: int) -> None:
        """Make everything durable that was synced by `now`."""
        while self.syncing and self.syncing[0][0] <= now:
            for change in self.syncing.pop(0)[1]:
                apply_change(self.durable, change)

    def pending(self) -> list[Change]:
        """Return the changes that are visible but not yet durable, oldest first."""
        return [change for _, covered in self.syncing for change in covered] + self.unsynced

    def flip(self, offset: int, mask: int) -> None:
        """Corrupt one stored byte."""
        self.current[offset] ^= mask
        if offset < len(self.durable):
            self.durable[offset] ^= mask


def apply_change(content: bytearray, change: Change) -> None:
    """Apply one change to a file's contents."""
    kind, offset, data, _ = change
    if kind == "write":
        if len(content) < offset + len(data):
            content.extend(bytes(offset + len(data) - len(content)))
        content[offset : offset + len(data)] = data
    elif kind == "grow":
        content.extend(bytes(max(0, offset - len(content))))
    else:
        del content[offset:]
        content.extend(bytes(offset - len(content)))


def apply_torn(content: bytearray, write: Change, rng: Random) -> None:
    """Apply what remains of a write torn by a power loss: either a prefix or a random subset of its pieces."""
    step = rng.choice(TORN_STEPS)
    starts = list(range(0, len(write.data), step))
    if rng.random() < 0.5:
        starts = starts[: rng.randint(0, len(starts))]
    else:
        starts = [start for start in starts if rng.random() < 0.5]
    for start in starts:
        apply_change(content, Change("write", write.offset + start, write.data[start : start + step], write.at))


def apply_name(names: dict[str, Inode], change: NameChange) -> None:
    """Apply one change to a directory."""
    if change.old is not None:
        names.pop(change.old, None)
    if change.inode is None:
        names.pop(change.path, None)
    else:
        names[change.path] = change.inode


class MemoryFile:
    """One open file (ports.File)."""

    def __init__(self, disk: MemoryDisk, path: str, inode: Inode, *, read_only: bool) -> None:
        self._disk, self._path, self._inode, self._read_only = disk, path, inode, read_only

    def _change(self, kind: str, offset: int, data: bytes) -> None:
        if self._read_only:
            raise OSError(errno.EBADF, "not open for writing")
        self._disk.need(offset + len(data) - len(self._inode.current))
        self._disk.change_file(self._path, self._inode, Change(kind, offset, data, self._disk.cursor))

    def pwrite(self, data: bytes, offset: int) -> None:
        self._change("write", offset, bytes(data))

    def pread(self, size: int, offset: int) -> bytes:
        return bytes(self._inode.current[offset : offset + size])

    def preallocate(self, size: int) -> None:
        self._change("grow", size, b"")

    def truncate(self, size: int) -> None:
        self._change("cut", size, b"")

    def datasync(self) -> None:
        self._disk.sync_file(self._path, self._inode)

    def size(self) -> int:
        return len(self._inode.current)

    def close(self) -> None:
        """There is nothing to release."""


class MemoryDisk(ABC):
    """An in-memory disk (ports.Disk). `names` holds the visible files."""

    def __init__(self) -> None:
        self.cursor = 0  # the virtual time that the calling thread has reached
        self.capacity_bytes = ROOMY_BYTES
        self.names: dict[str, Inode] = {}
        self.locked: set[str] = set()
        self._directories = {"/"}
        self._durable_names: dict[str, Inode] = {}
        self._unsynced_names: dict[str, list[NameChange]] = {}  # by directory

    # --- implemented by each kind of disk ----------------------------------------------------------------------
    @abstractmethod
    def change_file(self, path: str, inode: Inode, change: Change) -> None:
        """Change the contents of a file, or fail."""

    @abstractmethod
    def sync_file(self, path: str, inode: Inode) -> None:
        """Sync the changes of a file, or fail."""

    @abstractmethod
    def change_directory(self, change: NameChange) -> None:
        """Change a directory with `_note_name`, or fail."""

    @abstractmethod
    def sync_directory(self, path: str) -> None:
        """Sync the changes of an existing directory, or fail."""

    # --- space -------------------------------------------------------------------------------------------------
    def used_bytes(self) -> int:
        return sum(len(inode.current) for inode in self.names.values())

    def room_bytes(self) -> int:
        return self.capacity_bytes - self.used_bytes()

    def need(self, more_bytes: int) -> None:
        """Raise OSError if a file cannot grow by this much."""
        if more_bytes > 0 and more_bytes > self.room_bytes():
            raise OSError(errno.ENOSPC, "no space left on device")

    # --- ports.Disk --------------------------------------------------------------------------------------------
    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> MemoryFile:
        if create and path not in self.names:
            self._check_directory(posixpath.dirname(path))
            self.change_directory(NameChange(path, Inode(), None, self.cursor))
        self._check_file(path)
        return MemoryFile(self, path, self.names[path], read_only=read_only)

    def exists(self, path: str) -> bool:
        return path in self.names or path in self._directories

    def listdir(self, path: str) -> list[str]:
        self._check_directory(path)
        inside = [name for name in [*self.names, *self._directories] if posixpath.dirname(name) == path and name != "/"]
        return sorted(posixpath.basename(name) for name in inside)

    def makedirs(self, path: str) -> None:
        while path not in self._directories:
            self._directories.add(path)
            path = posixpath.dirname(path)

    def rename(self, old: str, new: str) -> None:
        self._check_file(old)
        self.change_directory(NameChange(new, self.names[old], old, self.cursor))

    def unlink(self, path: str) -> None:
        self._check_file(path)
        self.change_directory(NameChange(path, None, None, self.cursor))

    def sync_dir(self, path: str) -> None:
        self._check_directory(path)
        self.sync_directory(path)

    def free_bytes(self, path: str) -> int:
        return self.room_bytes()

    def free_inodes(self, path: str) -> int | None:
        return None

    def lock(self, path: str) -> Callable[[], None]:
        if path in self.locked:
            raise BlockingIOError(errno.EAGAIN, "held by process 1")
        self._check_directory(posixpath.dirname(path))
        self.locked.add(path)
        return lambda: self.locked.discard(path)

    # --- internals ---------------------------------------------------------------------------------------------
    def _check_file(self, path: str) -> None:
        if path not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)

    def _check_directory(self, path: str) -> None:
        if path not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)

    def _note_name(self, change: NameChange) -> None:
        """Make a directory change that is visible immediately but is not durable."""
        apply_name(self.names, change)
        self._unsynced_names.setdefault(posixpath.dirname(change.path), []).append(change)
