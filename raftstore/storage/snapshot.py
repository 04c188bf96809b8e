"""One node's snapshots: how they are written, received from another node and read, and which one is used.

A snapshot is written under a temporary name, and renamed only when it is complete and synced. A file with a snapshot's
name was therefore complete at some point, and if it is not now, it has been damaged since.

Until the rename, a failure costs nothing but the temporary file, because nothing relies on the snapshot yet. For
example, a disk that is too full for a snapshot must not stop the node. A failure of the rename or later stops the node,
like any other failed write.

The two newest snapshots are kept. The store decides what to do when the newest one is damaged, and when the log may
drop the entries that a snapshot covers. A file that this release cannot read is never deleted. It is left for an
operator to deal with.
"""

import errno
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, suppress
from dataclasses import replace

from raftstore.errors import CorruptionError, FormatError, StorageError
from raftstore.storage.snapshot_format import (
    HEADER_BYTES,
    OWN_SUFFIX,
    PEER_SUFFIX,
    Encoder,
    SnapshotHeader,
    check_file,
    check_format,
    is_temporary,
    parse_name,
    read_chunks,
    read_header,
    snapshot_name,
)
from raftstore.storage.values import Limits, SnapshotInfo
from raftstore.storage.wal_reading import corrupt
from raftstore.system.descriptors import SHORTAGE
from raftstore.system.disk import Disk, File

KEPT_SNAPSHOTS = 2
BAD_SUFFIX = ".bad"
Guard = Callable[[str], AbstractContextManager[None]]


class SnapshotDirectory:
    """The snapshot files of one node. Any thread may read `latest`. Everything else is for one thread at a time."""

    def __init__(self, disk: Disk, directory: str, cluster: bytes, limits: Limits, guard: Guard) -> None:
        self.disk = disk
        self.directory = directory
        self.cluster = cluster
        self.limits = limits
        self._guard = guard
        self.latest: SnapshotInfo | None = None

    def tidy(self) -> None:
        """Remove temporary files left by an earlier process, and make the names of the others durable.

        The caller has verified that none of them has another format (format_check.py).
        """
        self.disk.makedirs(self.directory)
        for name in filter(is_temporary, self.disk.listdir(self.directory)):
            self.disk.unlink(f"{self.directory}/{name}")
        self.disk.sync_dir(self.directory)

    def names(self) -> list[tuple[int, int]]:
        """Return index and term of every complete snapshot, newest first. Only the names of the files are read."""
        found = (parse_name(name) for name in self.disk.listdir(self.directory))
        return sorted((pair for pair in found if pair is not None), reverse=True)

    def path_of(self, index: int, term: int) -> str:
        """Return the path of the complete snapshot that covers the log up to `index`."""
        return f"{self.directory}/{snapshot_name(index, term)}"

    def set_aside(self, index: int, term: int) -> None:
        """Rename a damaged snapshot so that it is ignored. It stays until an operator deletes it."""
        path = self.path_of(index, term)
        aside = path + BAD_SUFFIX
        while self.disk.exists(aside):
            aside += BAD_SUFFIX
        self.disk.rename(path, aside)
        self.disk.sync_dir(self.directory)

    def prune(self) -> None:
        """Remove all snapshots but the newest KEPT_SNAPSHOTS. One with an unrecognized header is not removed."""
        for index, term in self.names()[KEPT_SNAPSHOTS:]:
            path = self.path_of(index, term)
            try:
                with closing(self.disk.open(path, read_only=True)) as file:
                    check_format(file, path)
            except CorruptionError:
                self.set_aside(index, term)
            except FormatError:
                continue  # It was put here since startup. The next start reports it.
            else:
                self.disk.unlink(path)
        self.disk.sync_dir(self.directory)

    def publish(self, temporary: str, info: SnapshotInfo) -> SnapshotInfo:
        """Give a complete and synced temporary file its final name, which makes it a snapshot.

        A failure stops the store, because it is then unknown which snapshots are on the disk.
        """
        info = replace(info, path=self.path_of(info.index, info.term))
        with self._guard(f"renaming the new snapshot to {info.path}"):
            self.disk.rename(temporary, info.path)
            self.disk.sync_dir(self.directory)
            if self.latest is None or info.index >= self.latest.index:
                self.latest = info
            self.prune()
        return info

    def check(self, index: int, term: int, temporary: str | None = None) -> SnapshotInfo:
        """Read the whole snapshot and return its description. A received one is still in the file `temporary`.

        Raises CorruptionError if it is damaged, FormatError if it has another format, and StorageError if it belongs
        to another cluster.
        """
        path = temporary or self.path_of(index, term)
        with closing(self.disk.open(path, read_only=True)) as file:
            check_format(file, path)
            header, sha256 = check_file(file, path, self.limits.snapshot_chunk_bytes_max)
            size_bytes = file.size()
        if (header.index, header.term) != (index, term):
            covers = f"the snapshot covers the log up to entry {header.index} of term {header.term}"
            raise corrupt(path, 0, f"the header says that {covers}, but the name of the file says something else")
        if header.cluster != self.cluster:
            raise StorageError(f"{path}: the snapshot belongs to another cluster; move it out of this directory")
        return SnapshotInfo(index, term, size_bytes, sha256, self.path_of(index, term))


class _Unfinished:
    """The temporary file of a snapshot that is not complete yet."""

    def __init__(self, directory: SnapshotDirectory, index: int, term: int, suffix: str) -> None:
        self._directory = directory
        self._path = directory.path_of(index, term) + suffix
        self._file: File | None = None

    def _create(self) -> File:
        self._file = self._directory.disk.open(self._path, create=True)
        self._file.truncate(0)
        return self._file

    def _close(self) -> None:
        if self._file is not None:
            file, self._file = self._file, None
            file.close()

    def _leave_room(self) -> None:
        """Raise OSError before the log runs out of space for its next segment, because that would stop the node."""
        limits = self._directory.limits
        folder = self._directory.directory
        if self._directory.disk.free_bytes(folder) < limits.segment_bytes + limits.snapshot_unsynced_bytes_max:
            raise OSError(errno.ENOSPC, "no space left on device, except what is reserved for the log")

    def abort(self) -> None:
        """Give up, and remove what was written. Nothing may be called after this."""
        with suppress(OSError):
            self._close()
            self._directory.disk.unlink(self._path)


class SnapshotWriter(_Unfinished):
    """Writes a snapshot of this node. One thread at a time may use it.

    If the disk fails, the temporary file is removed and StorageError is raised. The node can continue without the
    snapshot.
    """

    def __init__(self, directory: SnapshotDirectory, index: int, term: int) -> None:
        super().__init__(directory, index, term, OWN_SUFFIX)
        self._index = index
        self._term = term
        self._offset = self._unsynced_bytes = 0
        self._encoder = Encoder(SnapshotHeader(index, term, directory.cluster))
        with self._aborting():
            self._create()
            self._put(self._encoder.header)

    def write(self, chunk: bytes) -> None:
        """Add a chunk of 1 to `snapshot_chunk_bytes_max` bytes.

        This syncs the file periodically. One large sync at the end would stall the log's syncs.
        """
        if not 0 < len(chunk) <= self._directory.limits.snapshot_chunk_bytes_max:
            raise ValueError(f"a chunk cannot be {len(chunk)} bytes long")
        with self._aborting():
            self._put(self._encoder.chunk(chunk))
            if self._unsynced_bytes >= self._directory.limits.snapshot_unsynced_bytes_max:
                self._leave_room()
                self._sync()

    def commit(self) -> SnapshotInfo:
        """Finish the snapshot. It is durable on return, and snapshots that are no longer needed have been removed."""
        with self._aborting():
            self._put(self._encoder.trailer())
            self._sync()
            self._close()
        info = SnapshotInfo(self._index, self._term, self._offset, self._encoder.sha256.digest())
        return self._directory.publish(self._path, info)

    def _put(self, data: bytes) -> None:
        if self._file is None:
            raise ValueError("the snapshot is finished")
        self._file.pwrite(data, self._offset)
        self._offset += len(data)
        self._unsynced_bytes += len(data)

    def _sync(self) -> None:
        assert self._file is not None
        self._file.datasync()
        self._unsynced_bytes = 0

    @contextmanager
    def _aborting(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self.abort()
            raise StorageError(f"{self._path}: the snapshot could not be written: {error}") from error


class SnapshotReceiver(_Unfinished):
    """Stores a snapshot that another node sends piece by piece. `announced` is that node's description of it.

    The event loop calls `take`, which only keeps a piece in memory. The snapshot thread calls everything that uses the
    disk, so a stalled disk never blocks the event loop.

    If the disk fails, what was stored is removed and `problem` says why. The transfer restarts with a new receiver.
    """

    def __init__(self, directory: SnapshotDirectory, announced: SnapshotInfo) -> None:
        if not HEADER_BYTES < announced.size_bytes <= directory.limits.snapshot_bytes_max:
            raise ValueError(f"a snapshot cannot be {announced.size_bytes} bytes long")
        super().__init__(directory, announced.index, announced.term, PEER_SUFFIX)
        self.announced = announced
        self.taken_bytes = 0
        self.stored_bytes = 0  # how much is durable
        self.is_storing = False  # set by the code that schedules `store` on the other thread, and cleared by `store`
        self.problem: OSError | None = None
        self._pieces: deque[bytes] = deque()  # pieces that were accepted but not written yet

    def take(self, offset: int, data: bytes) -> int:
        """Accept the piece that starts at `offset`, and return how many bytes have been accepted so far.

        The piece is ignored if it is not the next one, or if it goes beyond the announced size. It is also ignored
        while twice `snapshot_unsynced_bytes_max` are waiting for the disk. The sender then resends it.
        """
        has_room = self._waiting_bytes < 2 * self._directory.limits.snapshot_unsynced_bytes_max
        if has_room and offset == self.taken_bytes and offset + len(data) <= self.announced.size_bytes:
            self._pieces.append(data)
            self.taken_bytes += len(data)
        return self.taken_bytes

    @property
    def wants_storing(self) -> bool:
        """Whether enough data is waiting that the other thread should call `store`, and no call is scheduled yet."""
        return not self.is_storing and self._waiting_bytes >= self._directory.limits.snapshot_unsynced_bytes_max

    @property
    def _waiting_bytes(self) -> int:
        return self.taken_bytes - self.stored_bytes

    def store(self) -> None:
        """Make the accepted pieces durable, so that little is buffered in memory and `finish` has less to do."""
        if self.problem is None:  # Otherwise a piece was accepted just as the disk failed.
            try:
                self._leave_room()
                self._store()
            except OSError as error:
                self.problem = error
                self.abort()
        self.is_storing = False

    def _store(self) -> None:
        file = self._create() if self._file is None else self._file
        written_bytes = self.stored_bytes
        while self._pieces:
            data = self._pieces.popleft()
            file.pwrite(data, written_bytes)
            written_bytes += len(data)
        file.datasync()
        self.stored_bytes = written_bytes

    def finish(self, load: Callable[[Iterator[bytes]], object] = lambda _: None) -> SnapshotInfo | None:
        """Check the snapshot against what was announced, make it durable and give it its final name.

        Returns None if the bytes are not the announced snapshot or if the disk failed. In that case they have been
        removed, and the transfer restarts with a new receiver. Also returns None, and does nothing, if some pieces are
        missing.

        `load` gets the chunks before the file gets its name. If it raises an error, the file is removed and the error
        propagates. A snapshot that this node cannot load thus never replaces a good one, with which the node can still
        start. The same happens with the FormatError for a snapshot from another release, whose sender keeps the
        original.
        """
        if self.problem is not None or self.taken_bytes != self.announced.size_bytes:
            return None
        with ExitStack() as undo:
            undo.callback(self.abort)
            try:
                self._store()
                if not self._is_as_announced():
                    return None
                load(SnapshotReader(self._directory).chunks(replace(self.announced, path=self._path)))
            except OSError as error:
                self.problem = error
                return None
            undo.pop_all()
        self._close()
        return self._directory.publish(self._path, self.announced)

    def _is_as_announced(self) -> bool:
        try:
            return self._directory.check(self.announced.index, self.announced.term, self._path) == self.announced
        except FormatError:
            raise  # Another transfer would deliver the same bytes.
        except StorageError:
            return False


class SnapshotReader:
    """Reads complete snapshots. One thread at a time may use it."""

    def __init__(self, directory: SnapshotDirectory) -> None:
        self._directory = directory
        self._open: tuple[SnapshotInfo, File] | None = None

    def read(self, info: SnapshotInfo, offset: int, size: int) -> bytes:
        """Return up to `size` bytes of the file at `offset`, to be sent to another node.

        Returns no bytes at the end of the file, if the file is gone, or if this process is out of file descriptors. The
        sender retries later.
        """
        if self._open is None or self._open[0] != info:
            self.close()
            try:
                self._open = (info, self._directory.disk.open(info.path, read_only=True))
            except OSError as error:
                if error.errno in (errno.ENOENT, *SHORTAGE):
                    return b""
                raise
        return self._open[1].pread(size, offset)

    def chunks(self, info: SnapshotInfo) -> Iterator[bytes]:
        """Yield the chunks as they were written. Raises CorruptionError if one has been damaged since."""
        with closing(self._directory.disk.open(info.path, read_only=True)) as file:
            read_header(file, info.path)
            for _, data in read_chunks(file, info.path, self._directory.limits.snapshot_chunk_bytes_max):
                yield data

    def close(self) -> None:
        """Close the file that `read` keeps open."""
        if self._open is not None:
            (_, file), self._open = self._open, None
            file.close()
