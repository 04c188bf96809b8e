"""The interfaces through which a node uses its disk: `File` and `Disk`.

A real node gets `OsDisk`, a thin wrapper around the system calls. The simulator substitutes its own, so that it can
drop unsynced writes, fail a sync, and replay every run exactly. That works only because `raftstore/core`,
`raftstore/raft` and `raftstore/storage` never open files any other way.

Each method documents its guarantees about threads and crashes. The argument that no acknowledged write is lost depends
on these guarantees, so every implementation must provide them.
"""

import fcntl
import io
import os
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from typing import Any, Protocol

from raftstore.system.descriptors import RESERVE, keep_from_children
from raftstore.system.platform import allocate, sync_data, sync_file

# The device and inode of each file that this process has locked. The process id in the file is not enough to tell,
# because processes in different containers often have the same one.
_locked_here: set[tuple[int, int]] = set()


class DanglingLinkError(FileExistsError):
    """A directory cannot be created, because a symbolic link to nowhere has its name."""


_IS_PARENT = "this one's parent; if a reloader such as Flask's debug mode runs the program twice, turn it off"


class LockedHereError(BlockingIOError):
    """A file cannot be locked, because this process already holds its lock."""


class SyncError(OSError):
    """A sync has failed, so data that the kernel had accepted may be lost."""


class ReadOnlyFile(Protocol):
    """The read-only part of an open file."""

    def pread(self, size: int, offset: int) -> bytes:
        """Return `size` bytes from `offset` on, or fewer at the end of the file."""

    def size(self) -> int:
        """Return the length of the file."""

    def close(self) -> None:
        """Close the file."""


class File(Protocol):
    """One open file.

    Only one thread may use it at a time. Every method may block, and may raise OSError.
    """

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of `data` at `offset`.

        The data is not durable until a later `datasync` has returned. After a crash any part of it may be missing.
        """

    def pread(self, size: int, offset: int) -> bytes:
        """Read `size` bytes at `offset`, or fewer at the end of the file."""

    def preallocate(self, size: int) -> None:
        """Make the file at least `size` bytes long and reserve the space on the disk. The new part reads as zeros."""

    def truncate(self, size: int) -> None:
        """Truncate or extend the file to `size` bytes. The new size is durable after the next `datasync`."""

    def datasync(self) -> None:
        """Return when the file's size and everything written to it before this call are durable.

        Never call it again after an OSError. The kernel may have discarded the unwritten data, and a second sync would
        succeed without it.
        """

    def size(self) -> int:
        """Return the length of the file in bytes."""

    def close(self) -> None:
        """Close the file. This does not sync it."""


class Disk(Protocol):
    """A file system as one node uses it. It takes full paths. Calls block, so the event loop must not make them."""

    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> File:
        """Open a file for reading and writing, or with `read_only` for reading.

        Raises FileNotFoundError if there is no such file, unless `create` is set.
        """

    def exists(self, path: str) -> bool:
        """Return whether there is a file or directory at `path`."""

    def listdir(self, path: str) -> list[str]:
        """Return the sorted names in a directory."""

    def makedirs(self, path: str) -> None:
        """Create a directory and any missing parents. They are durable when this returns."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file, replacing any existing file with the new name.

        After a crash the directory holds either the old state or the new one. The new state is guaranteed after
        `sync_dir`.
        """

    def unlink(self, path: str) -> None:
        """Delete a file. After a crash the file may reappear, unless `sync_dir` was called."""

    def sync_dir(self, path: str) -> None:
        """Make all creations, renames and deletions in this directory durable."""

    def free_bytes(self, path: str) -> int:
        """Return how many bytes this process can still write to the file system that holds `path`."""

    def free_inodes(self, path: str) -> int | None:
        """Return how many more files that file system can hold, or None if it has no such limit."""

    def lock(self, path: str) -> Callable[[], None]:
        """Lock a file exclusively, and return the function that unlocks it.

        The lock is also released when the process exits. Raises BlockingIOError if another process holds it, and the
        message names that process if it is known. If this process holds it, the error may be a LockedHereError.
        """


class OsFile:
    """A `File` backed by the operating system."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        keep_from_children(self)

    def fileno(self) -> int:
        """Return the file descriptor, or -1 once the file is closed."""
        return self._descriptor

    def pwrite(self, data: bytes, offset: int) -> None:
        rest = memoryview(data)
        while rest:  # The system may write less than it was given.
            written = os.pwrite(self._descriptor, rest, offset)
            if not written:
                raise OSError("the disk accepted no more bytes")
            rest = rest[written:]
            offset = offset + written

    def pread(self, size: int, offset: int) -> bytes:
        data = os.pread(self._descriptor, size, offset)
        while len(data) < size and (more := os.pread(self._descriptor, size - len(data), offset + len(data))):
            data += more
        return data

    def preallocate(self, size: int) -> None:
        if size > self.size():
            allocate(self._descriptor, size)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)

    def datasync(self) -> None:
        _sync(sync_data, self._descriptor)

    def size(self) -> int:
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        """Close the file. A second call does nothing."""
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            RESERVE.close(descriptor)


class OsDisk:
    """The `Disk` of the machine on which this process runs.

    The embedding program may use up all file descriptors of the process. Therefore every call that needs a descriptor
    gets it from `raftstore.system.descriptors`, which keeps a few in reserve and lets the storage threads wait when
    there is none.
    """

    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> OsFile:
        flags = os.O_RDONLY if read_only else os.O_RDWR
        return OsFile(_open(path, flags | (os.O_CREAT if create else 0)))

    def exists(self, path: str) -> bool:
        try:
            os.stat(path)
        except FileNotFoundError, NotADirectoryError:
            return False
        return True  # Other errors propagate: an unreadable vote must not look like one that was never cast.

    def listdir(self, path: str) -> list[str]:
        return sorted(RESERVE.lend(lambda: os.listdir(path)))

    def makedirs(self, path: str) -> None:
        parent = os.path.dirname(os.path.abspath(path))
        is_there = os.path.isdir(path)
        if not is_there:
            self.makedirs(parent)
            try:
                self._mkdir(path)
            except FileExistsError:
                if os.path.islink(path) and not os.path.exists(path):
                    raise DanglingLinkError(f"{path} is a link to {os.readlink(path)}, which does not exist") from None
                if not os.path.isdir(path):  # Otherwise another node on this machine has just created it.
                    raise
        # The process that created the directory may have been killed before it was durable, so always sync the parent.
        # If this process cannot read the parent, the directory can only have been created by someone else, before this
        # process started.
        try:
            self.sync_dir(parent)
        except PermissionError:
            if not is_there:
                raise

    def _mkdir(self, path: str) -> None:
        os.mkdir(path, mode=0o700)

    def rename(self, old: str, new: str) -> None:
        os.replace(old, new)

    def unlink(self, path: str) -> None:
        os.unlink(path)

    def sync_dir(self, path: str) -> None:
        descriptor = _open(path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync_directory(descriptor)
        finally:
            RESERVE.close(descriptor)

    def free_bytes(self, path: str) -> int:
        found = os.statvfs(path)
        return found.f_bavail * found.f_frsize

    def free_inodes(self, path: str) -> int | None:
        return free_inodes_in(os.statvfs(path))

    def lock(self, path: str) -> Callable[[], None]:
        # The holder writes its process id into the file, so that others can report who holds it. The lock itself lives
        # in the kernel, so a file that a dead process left behind locks nothing.
        file = self.open(path, create=True)
        try:
            found = os.fstat(file.fileno())
            identity = (found.st_dev, found.st_ino)
            fcntl.flock(file.fileno(), fcntl.LOCK_EX | fcntl.LOCK_NB)
            file.truncate(0)
            file.pwrite(f"{os.getpid()}\n".encode("ascii"), 0)
        except BlockingIOError as error:
            holder = file.pread(32, 0).decode("ascii", "replace").strip()
            file.close()
            if identity in _locked_here and holder == str(os.getpid()):  # A forked child inherits the set.
                raise LockedHereError(error.errno, f"held by process {holder}, which is this one") from None
            if holder == str(os.getppid()) and _has_open(os.getppid(), identity):  # Containers reuse process ids.
                raise BlockingIOError(error.errno, f"held by process {holder}, {_IS_PARENT}") from None
            raise BlockingIOError(error.errno, f"held by process {holder or '(unknown)'}") from None
        except OSError:
            file.close()
            raise
        _locked_here.add(identity)

        def release() -> None:
            _locked_here.discard(identity)
            # A child that was forked a moment ago may still have the file open. Then closing alone would not unlock it.
            fcntl.flock(file.fileno(), fcntl.LOCK_UN)
            file.close()

        return release


def _has_open(pid: int, identity: tuple[int, int]) -> bool:
    """Return whether that process is known to have the file with this device and inode open."""
    with suppress(OSError), os.scandir(f"/proc/{pid}/fd") as descriptors:
        for descriptor in descriptors:
            with suppress(OSError):
                found = descriptor.stat()
                if (found.st_dev, found.st_ino) == identity:
                    return True
    return False


class SequentialReader(io.RawIOBase):
    """A `ReadOnlyFile` as a stream, which `io.BufferedReader` and `gzip` can read. Closing it closes the file."""

    def __init__(self, file: ReadOnlyFile) -> None:
        self._file = file
        self._offset = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        start = {os.SEEK_SET: 0, os.SEEK_CUR: self._offset}
        self._offset = offset + (self._file.size() if whence == os.SEEK_END else start[whence])
        return self._offset

    def readinto(self, buffer: Any) -> int:
        data = self._file.pread(len(buffer), self._offset)
        buffer[: len(data)] = data
        self._offset += len(data)
        return len(data)

    def close(self) -> None:
        if not self.closed:
            self._file.close()
        super().close()


def free_inodes_in(found: os.statvfs_result) -> int | None:
    """Return the free inodes, or None if they are not counted. Then btrfs reports a total of 0, and CephFS -1 free."""
    return found.f_favail if found.f_files > 0 and found.f_favail >= 0 else None


def replace_file(disk: Disk, path: str, content: bytes | Iterator[bytes]) -> None:
    """Write a file, or replace it. It is durable on return, and a crash leaves the old file or the new one."""
    with closing(disk.open(f"{path}.tmp", create=True)) as file:
        size = 0
        for piece in content if isinstance(content, Iterator) else [content]:
            file.pwrite(piece, size)
            size += len(piece)
        file.truncate(size)  # A crash may have left a longer file.
        file.datasync()
    disk.rename(f"{path}.tmp", path)
    disk.sync_dir(os.path.dirname(path))


def sync_directory(descriptor: int) -> None:
    """Make the names in an open directory durable. Raises SyncError."""
    _sync(sync_file, descriptor)


def _sync(sync: Callable[[int], None], descriptor: int) -> None:
    try:
        sync(descriptor)
    except OSError as error:
        raise SyncError(*error.args) from error


def _open(path: str, flags: int) -> int:
    return RESERVE.lend(lambda: os.open(path, flags | os.O_CLOEXEC, 0o600))
