"""Opens a backup from a file or a stream, plain or gzipped. For any other kind of file, the error says what it is.

The checks read a backup twice, so a stream or the content of a gzip file is held in memory. The state is loaded there
anyway, and session values never reach a temporary directory.
"""

import gzip
import io
import os
import stat
import zlib
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import IO

from raftstore.errors import CorruptionError
from raftstore.manage.errors import DamagedBackupError, ProcedureError
from raftstore.storage.snapshot_format import MAGIC, TRAILER_BYTES, TRAILER_MAGIC, TRAILER_MAGIC_AT, has_trailer
from raftstore.storage.values import without_remedy
from raftstore.system.disk import Disk, ReadOnlyFile, SequentialReader
from raftstore.system.file_kinds import BACKUP, GZIP, HEAD_BYTES, TEXT, kind_of, mismatch
from raftstore.system.platform import sync_file
from raftstore.system.wording import counted

# The maximum size of a backup that is gzipped or goes through a pipe. A larger one must be a plain file.
UNPACKED_BACKUP_BYTES_MAX = 1 << 30
_BLOCK_BYTES = 1 << 20

BackupFile = Path | IO[bytes]  # a path, or an open file such as standard input

SURPLUS_BYTES_MAX = 1 << 20  # How far from each end of a file its backup is searched for.


class MemoryFile:
    """A backup in memory. `source` is its name in messages."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._data = bytearray()

    def append(self, data: bytes) -> None:
        """Add bytes at the end. Raises ProcedureError if the backup becomes too large."""
        if len(self._data) + len(data) > UNPACKED_BACKUP_BYTES_MAX:
            raise ProcedureError(
                f"{self._source}: the backup is larger than {UNPACKED_BACKUP_BYTES_MAX:,} bytes, which is the limit "
                "for pipes and gzip. Use a plain, uncompressed file."
            )
        self._data += data

    def copy_to(self, stream: IO[bytes]) -> None:
        """Write all bytes to a stream. If that is a regular file, they are durable on return."""
        offset = 0
        while offset < self.size():
            offset += stream.write(self.pread(_BLOCK_BYTES, offset))
        stream.flush()
        with suppress(io.UnsupportedOperation):  # It has no descriptor.
            if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
                sync_file(stream.fileno())

    def pread(self, size: int, offset: int) -> bytes:
        """Return `size` bytes starting at `offset`, or fewer at the end of the file."""
        return bytes(self._data[offset : offset + size])

    def size(self) -> int:
        """Return the length in bytes."""
        return len(self._data)

    def close(self) -> None:
        """Free the memory."""
        self._data.clear()


def name_of(file: BackupFile) -> str:
    """Return the name of a backup for messages."""
    if isinstance(file, (str, Path)):
        return str(file)
    name = getattr(file, "name", None)
    return name if isinstance(name, str) and name != "<stdin>" else "standard input"


@contextmanager
def open_backup(file: BackupFile, disk: Disk) -> Iterator[ReadOnlyFile]:
    """Yield the plain bytes of a backup.

    Raises DamagedBackupError for a file of another kind, and for any damage found inside the `with` block.
    """
    source = name_of(file)
    with reporting_damage(), closing(_open(file, source, disk)) as packed:
        is_gzip = kind_of(packed.pread(HEAD_BYTES, 0)) is GZIP
        opened = _unpacked(packed, source) if is_gzip else packed
        _refuse_other_kind(opened, f"{source} (unpacked)" if is_gzip else source)
        yield opened


@contextmanager
def reporting_damage() -> Iterator[None]:
    """Raise DamagedBackupError for any damage to a backup that is found inside the `with` block."""
    try:
        yield
    except (CorruptionError, ValueError) as problem:
        text = without_remedy(problem)
        raise DamagedBackupError(f"{text}. The file is not intact, so use another one.") from None


def _open(file: BackupFile, source: str, disk: Disk) -> ReadOnlyFile:
    if not isinstance(file, (str, Path)):
        return _read_stream(file, source)
    if os.path.exists(file) and not os.path.isfile(file):  # a FIFO, or a device such as /dev/stdin
        with open(file, "rb") as stream:
            return _read_stream(stream, source)
    return disk.open(str(file), read_only=True)


def _read_stream(stream: IO[bytes] | gzip.GzipFile, source: str) -> MemoryFile:
    """Read to the end, but stop early if the first bytes show that this is not a backup, because it may be endless."""
    copy = MemoryFile(source)
    while copy.size() < HEAD_BYTES and (data := stream.read(HEAD_BYTES)):
        copy.append(data)
    if kind_of(copy.pread(HEAD_BYTES, 0)) in (BACKUP, GZIP):
        while data := stream.read(_BLOCK_BYTES):
            copy.append(data)
    return copy


def _unpacked(packed: ReadOnlyFile, source: str) -> MemoryFile:
    try:
        with gzip.GzipFile(fileobj=SequentialReader(packed), mode="rb") as content:
            return _read_stream(content, source)
    except (EOFError, zlib.error, gzip.BadGzipFile) as problem:
        raise CorruptionError(f"{source}: this gzip file is damaged ({problem})") from None


def _refuse_other_kind(file: ReadOnlyFile, source: str) -> None:
    head = file.pread(HEAD_BYTES, 0)
    if not head:
        raise CorruptionError(f"{source}: the file is empty")
    kind = kind_of(head)
    if kind in (None, TEXT, BACKUP) and (surplus := _about_surplus(file)):
        raise DamagedBackupError(f"{source}: {surplus}")
    is_remnant = kind is TEXT and (MAGIC.startswith(head[: len(MAGIC)]) or has_trailer(file))
    if kind is not None and kind is not BACKUP and not is_remnant:
        raise DamagedBackupError(f"{source}: {mismatch(kind, BACKUP, source)}")


def _about_surplus(file: ReadOnlyFile) -> str | None:
    """Say how to cut the backup out of other bytes, such as a login banner, a command's report or a tape's padding.

    Returns None if there is nothing to cut, or no backup.
    """
    start = file.pread(SURPLUS_BYTES_MAX, 0).find(MAGIC)
    end = _end_of_backup(file)
    if start < 0 or end is None or end <= start or (start, end) == (0, file.size()):
        return None
    places = {"before": start, "after": file.size() - end}
    surplus = " and ".join(f"{counted(count, 'byte')} {place} it" for place, count in places.items() if count)
    return (
        f"this file contains a backup, but also {surplus}. Keep messages out of the stream that saves it, as from "
        f"`2>&1` or a login banner. To cut it out: tail -c +{start + 1} FILE | head -c {end - start} > backup.snap"
    )


def _end_of_backup(file: ReadOnlyFile) -> int | None:
    if has_trailer(file):
        return file.size()
    offset = max(0, file.size() - SURPLUS_BYTES_MAX)
    found = file.pread(SURPLUS_BYTES_MAX, offset).rfind(TRAILER_MAGIC)
    end = offset + found - TRAILER_MAGIC_AT + TRAILER_BYTES
    return end if found >= 0 and end <= file.size() else None
