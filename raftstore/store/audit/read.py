"""Reads a node's own audit files while its writer goes on.

Readers see only what is durable, so a failure never takes back a line that somebody has seen. A follower asks again and
again for the last few lines of a large file. Therefore its place is found by bisecting. Nothing is checked here,
because that is the verifier's work.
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

BISECT_BYTES_MIN = 1 << 14  # a stretch this short is read line by line
PIECE_BYTES = 256 << 10  # The API serves a file in pieces of this size. Callers count on it.
OS_DISK = OsDisk()
_PACKED_OR_DAMAGED = (GZIP, TAR, TEXT, None)  # the kinds that are read as gzip if the name ends in .gz
_NESTED = frozenset({list, dict})  # No event has such a value.


class Source(Protocol):
    """Where audit files come from: a `Disk`, or the API of a node."""

    def open(self, path: str, *, read_only: bool) -> ReadOnlyFile:
        """Open a file that exists."""


class Trail(NamedTuple):
    """The audit files of one node, oldest first."""

    paths: Sequence[Path]
    disk: Source = OS_DISK
    node: str = ""  # whose files these must be. If it is empty, their headers tell.

    def between(self, first: int, last: int) -> Trail:
        """Return those of the files that can hold the events with these numbers."""
        begin = max(0, bisect_right(self.paths, first, key=first_of) - 1)
        return self._replace(paths=self.paths[begin : bisect_right(self.paths, last, key=first_of)])


def list_files(directory: Path, disk: Disk = OS_DISK, *, ending: str | tuple[str, ...] = ".jsonl") -> list[Path]:
    """The audit files of a directory, oldest first. Archived ones end in ".gz". Raises OSError."""
    paths = (directory / name for name in disk.listdir(str(directory)) if name.endswith(ending))
    return sorted((path for path in paths if first_of(path) >= 0), key=first_of)


def with_archived(files: Sequence[Path], archived: Sequence[Path]) -> list[Path]:
    """The files of a node, behind the older ones of its archive. The rest there is no part of its trail."""
    return [*(path for path in archived if not files or first_of(path) < first_of(files[0])), *files]


def open_lines(path: Path, disk: Source = OS_DISK) -> io.BufferedReader:
    """Open a file for reading line by line. An archived one is unpacked, unless a download has done that already."""
    with ExitStack() as undo:
        file = disk.open(str(path), read_only=True)
        raw = undo.enter_context(SequentialReader(file))
        is_packed = path.suffix == ".gz" and kind_of(file.pread(HEAD_BYTES, 0)) in _PACKED_OR_DAMAGED
        undo.pop_all()
    return io.BufferedReader(_Archived(path, raw) if is_packed else raw, BISECT_BYTES_MIN)


class DamagedFileError(OSError):
    """An audit file is so damaged that it cannot be read to its end."""


class _Archived(io.RawIOBase):
    """The content of an archived file. If that is damaged, reading raises DamagedFileError.

    This is no subclass of `GzipFile`, because it depends on the release of Python which of its methods a reader calls.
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
    """The lines of a file. A line that is too long, because it is damaged, comes in pieces."""
    while line := file.readline(LINE_BYTES_MAX):
        yield line


def read_layout(path: Path, file: BinaryIO) -> Layout | None:
    """Read the header of a file that was just opened, and return the layout of its events.

    None means that the header is damaged. Then the lines count that fit any layout. Raises FormatError for an unknown
    format.
    """
    return layout_of(path, file.readline(LINE_BYTES_MAX))


def read_events(directory: Path, after: int, up_to: int, disk: Disk = OS_DISK) -> Iterator[Line]:
    """The events and gaps with numbers above `after`, but not above `up_to`, in order.

    Events whose files were removed for their age show as one gap. Raises OSError if the disk fails, and FormatError.
    """
    files = list_files(directory, disk) if after < up_to else []
    starts = [at for at, path in enumerate(files) if first_of(path) <= after + 1]
    for path in files[starts[-1] if starts else 0 :]:
        if first_of(path) > after + 1:
            yield _removed(after + 1, first_of(path) - 1)
            after = first_of(path) - 1
        try:
            file = open_lines(path, disk)
        except FileNotFoundError:  # removed for its age since the listing; the next file says what is missing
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
        file.readline(LINE_BYTES_MAX)  # the rest of a line that begins before the middle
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
    """An event or gap with its `number`; None for a header, and for a line that is not whole."""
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
