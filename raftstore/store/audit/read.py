"""Reads a node's own audit files while they are being written.

Readers see only what is durable, so a failure never retracts a line that a reader has seen. A follower polls for the
last few lines of a large file, so its position is found by binary search. Nothing is checked here, because that is the
verifier's job.
"""

from __future__ import annotations

import errno
import gzip
import io
import os
import zlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, Protocol

from raftstore.store.audit.layouts import Layout
from raftstore.store.audit.lines import GAP_EVENT, LINE_BYTES_MAX, Line, first_of, layout_of, parse_line
from raftstore.system.disk import Disk, OsDisk, ReadOnlyFile, SequentialReader
from raftstore.system.file_kinds import GZIP, HEAD_BYTES, TAR, TEXT, kind_of

BISECT_BYTES_MIN = 1 << 14  # a range this short is read line by line
PIECE_BYTES = 256 << 10  # The API serves a file in pieces of this size. Callers rely on it.
OS_DISK = OsDisk()
_PACKED_OR_DAMAGED = (GZIP, TAR, TEXT, None)  # the kinds that are read as gzip if the name ends in .gz
_NESTED = frozenset({list, dict})  # No event has such a value.


class Source(Protocol):
    """Where audit files come from: a `Disk`, or the API of a node."""

    def open(self, path: str, *, read_only: bool) -> ReadOnlyFile:
        """Open an existing file."""


class Trail(NamedTuple):
    """The audit files of one node, oldest first."""

    paths: Sequence[Path]
    disk: Source = OS_DISK
    node: str = ""  # the node that these files must belong to. If empty, their headers decide.

    def between(self, first: int, last: int) -> Trail:
        """Return only the files that may hold the events with these numbers."""
        begin = max(0, bisect_right(self.paths, first, key=first_of) - 1)
        return self._replace(paths=self.paths[begin : bisect_right(self.paths, last, key=first_of)])


def list_files(directory: Path, disk: Disk = OS_DISK, *, ending: str | tuple[str, ...] = ".jsonl") -> list[Path]:
    """Return the audit files in a directory, oldest first. Archived ones end in ".gz". Raises OSError."""
    paths = (directory / name for name in disk.listdir(str(directory)) if name.endswith(ending))
    return sorted((path for path in paths if first_of(path) >= 0), key=first_of)


def with_archived(files: Sequence[Path], archived: Sequence[Path]) -> list[Path]:
    """Return a node's files, preceded by the older ones in its archive. Other archived files are not in its trail."""
    return [*(path for path in archived if not files or first_of(path) < first_of(files[0])), *files]


def open_lines(path: Path, disk: Source = OS_DISK) -> io.BufferedReader:
    """Open a file for reading line by line. An archived file is decompressed, unless a download already did that."""
    with ExitStack() as undo:
        file = disk.open(str(path), read_only=True)
        raw = undo.enter_context(SequentialReader(file))
        is_packed = path.suffix == ".gz" and kind_of(file.pread(HEAD_BYTES, 0)) in _PACKED_OR_DAMAGED
        undo.pop_all()
    return io.BufferedReader(_Archived(path, raw) if is_packed else raw, BISECT_BYTES_MIN)


class DamagedFileError(OSError):
    """An audit file is too damaged to be read to the end."""


class _Archived(io.RawIOBase):
    """The content of an archived file. If that is damaged, reading raises DamagedFileError.

    This does not subclass `GzipFile`, because which of its methods a reader calls depends on the Python version.
    """

    def __init__(self, path: Path, packed: SequentialReader) -> None:
        self._path = path
        self._packed = packed
        self._content = gzip.GzipFile(fileobj=packed, mode="rb")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        try:
            return self._content.readinto(buffer)
        except (EOFError, zlib.error, gzip.BadGzipFile) as problem:
            raise DamagedFileError(errno.EIO, f"this archived file is damaged ({problem})", str(self._path)) from None

    def close(self) -> None:
        self._content.close()
        self._packed.close()
        super().close()


def lines_of(file: BinaryIO) -> Iterator[bytes]:
    """Yield the lines of a file. An overlong line, which must be damaged, is yielded in pieces."""
    while line := file.readline(LINE_BYTES_MAX):
        yield line


def read_layout(path: Path, file: BinaryIO) -> Layout | None:
    """Read the header of a file that was just opened, and return the layout of its events.

    None means that the header is damaged, in which case any line that fits some layout is accepted. Raises FormatError
    for an unknown format.
    """
    return layout_of(path, file.readline(LINE_BYTES_MAX))


def read_events(directory: Path, after: int, up_to: int, disk: Disk = OS_DISK) -> Iterator[Line]:
    """Yield the events and gaps with numbers above `after` and up to `up_to`, in order.

    Events whose files were rotated out appear as one gap. Raises OSError if the disk fails, or FormatError.
    """
    files = list_files(directory, disk) if after < up_to else []
    starts = [at for at, path in enumerate(files) if first_of(path) <= after + 1]
    for path in files[starts[-1] if starts else 0 :]:
        if first_of(path) > after + 1:
            yield _removed(after + 1, first_of(path) - 1)
            after = first_of(path) - 1
        try:
            file = open_lines(path, disk)
        except FileNotFoundError:  # rotated out since the listing; the next file reveals what is missing
            continue
        with file:
            for fields in _events_after(file, after, read_layout(path, file)):
                number = fields["number"]
                if number > up_to:
                    return
                if number > after:
                    yield fields
                    after = number


def _removed(first: int, last: int) -> Line:
    return {"event": GAP_EVENT, "from": first, "to": last, "reason": "FILE_REMOVED", "number": last}


def _events_after(file: BinaryIO, after: int, layout: Layout | None) -> Iterator[Line]:
    low = 0
    high = file.seek(0, os.SEEK_END)
    while high - low > BISECT_BYTES_MIN:
        middle = (low + high) // 2
        file.seek(middle)
        file.readline(LINE_BYTES_MAX)  # the rest of a line that starts before the middle
        begins = file.tell()
        fields = event_in(file.readline(LINE_BYTES_MAX), layout)
        if fields is not None and fields["number"] <= after:
            low = begins
        else:
            high = middle
    file.seek(low)
    for line in lines_of(file):
        fields = event_in(line, layout)
        if fields is not None:
            yield fields


def event_in(line: bytes, layout: Layout | None) -> Line | None:
    """Return an event or gap with its `number`, or None for a header or an incomplete line."""
    fields = parse_line(line, layout)
    if fields is None or "event" not in fields or not _NESTED.isdisjoint(map(type, fields.values())):
        return None
    if fields["event"] == GAP_EVENT:
        fields.pop("crc", None)
        fields["number"] = fields.get("to")
    elif not line.startswith(b"[") or type(fields["wall_ms"]) is not int:
        return None
    else:
        fields.setdefault("asked_by", None)  # Data format 1 did not record who asked.
    return fields if type(fields.get("number")) is int else None
