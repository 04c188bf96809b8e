"""Reads a node's own audit files while they are being written.

Readers see only what is durable, so a failure never retracts a line that a reader has seen. A follower polls for the
last few lines of a large file, so its position is found by binary search. Nothing is checked here, because that is the
verifier's job.
"""

import io
import os
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import BinaryIO, NamedTuple, Protocol

from raftstore.audit.gzip_blocks import DamagedFileError, Decompressed
from raftstore.audit.layouts import Layout
from raftstore.audit.lines import (
    FILE_NAME,
    GAP_EVENT,
    LINE_BYTES_MAX,
    Line,
    compressed,
    first_of,
    is_compressed,
    layout_of,
    parse_line,
)
from raftstore.system.disk import Disk, OsDisk, ReadOnlyFile, SequentialReader
from raftstore.system.file_kinds import GZIP, HEAD_BYTES, TAR, TEXT, kind_of

BISECT_BYTES_MIN = 1 << 14  # a range this short is read line by line
BLOCK_BYTES = 1 << 20  # Files are rewritten, compressed and archived in blocks of this size.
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
    archived: Sequence[tuple[int, int]] = ()  # the first and last events of the spans that its archive should have

    def between(self, first: int, last: int) -> Trail:
        """Return only the files that may hold the events with these numbers."""
        begin = max(0, bisect_right(self.paths, first, key=first_of) - 1)
        return self._replace(paths=self.paths[begin : bisect_right(self.paths, last, key=first_of)])


def list_files(directory: Path, disk: Disk = OS_DISK) -> list[Path]:
    """Return the audit files in a directory, oldest first, whether compressed or not. Raises OSError."""
    return [directory / name for _, name in _listing(directory, disk)]


def by_first_event(names: Iterable[str]) -> list[tuple[int, str]]:
    """Return the names of audit files, oldest first, with their first events. An original hides its compressed copy."""
    matches = filter(None, map(FILE_NAME.fullmatch, sorted(names, reverse=True)))
    return sorted({int(match[1]): match[0] for match in matches}.items())


def _listing(directory: Path, disk: Disk) -> list[tuple[int, str]]:
    # One pass over a large directory may miss both names of a file that is being compressed.
    return by_first_event({*disk.listdir(str(directory)), *disk.listdir(str(directory))})


def closed_files(files: Sequence[Path]) -> Sequence[Path]:
    """Return the files that a node will never write again. After a crash it may resume in either of its two newest."""
    written = [path for path in files if not is_compressed(path)][-2:]
    return files[: bisect_left(files, first_of(written[0]), key=first_of)] if written else files[:-1]


def with_archived(files: Sequence[Path], archived: Sequence[Path]) -> list[Path]:
    """Return a node's files, preceded by the older ones in its archive. Other archived files are not in its trail."""
    return [*(path for path in archived if not files or first_of(path) < first_of(files[0])), *files]


def open_lines(path: Path, disk: Source = OS_DISK) -> io.BufferedReader:
    """Open a file's content. A compressed file is decompressed, unless a download already did that."""
    try:
        file = disk.open(str(path), read_only=True)
    except FileNotFoundError as missing:  # The node may have compressed it since it was listed.
        path = compressed(path)
        try:
            file = disk.open(str(path), read_only=True)
        except FileNotFoundError:
            raise missing from None
    with ExitStack() as undo:
        undo.callback(file.close)
        is_packed = is_compressed(path) and kind_of(file.pread(HEAD_BYTES, 0)) in _PACKED_OR_DAMAGED
        undo.pop_all()
    return io.BufferedReader(Decompressed(path, file) if is_packed else SequentialReader(file), BISECT_BYTES_MIN)


def blocks_of(path: Path, disk: Source) -> Iterator[bytes]:
    """Yield a file's content in blocks."""
    with open_lines(path, disk) as file:
        while block := file.read(BLOCK_BYTES):
            yield block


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

    Events whose files were deleted or archived appear as a gap. Raises OSError if the disk fails, or FormatError.
    """
    files = _listing(directory, disk) if after < up_to else []
    begin = bisect_right(files, after + 1, key=lambda file: file[0]) - 1
    for first, name in files[max(0, begin) :]:
        if first > after + 1:
            yield _removed(after + 1, first - 1)
            after = first - 1
        path = directory / name
        try:
            with open_lines(path, disk) as file:
                for fields in _events_after(file, after, read_layout(path, file)):
                    number = fields["number"]
                    if number > up_to:
                        return
                    if number > after:
                        yield fields
                        after = number
        except FileNotFoundError, DamagedFileError:  # The next file reveals what is missing.
            continue


def _removed(first: int, last: int) -> Line:
    return {"event": GAP_EVENT, "from": first, "to": last, "reason": "FILE_REMOVED", "number": last}


def _events_after(file: BinaryIO, after: int, layout: Layout | None) -> Iterator[Line]:
    seek_before(file, layout, "number", after)
    for line in lines_of(file):
        fields = event_in(line, layout)
        if fields is not None:
            yield fields


def seek_before(file: BinaryIO, layout: Layout | None, column: str, value: int) -> int:
    """Seek to a line shortly before the first one in which a rising column exceeds `value`. Returns its offset."""
    low = 0
    high = file.seek(0, os.SEEK_END)
    while high - low > BISECT_BYTES_MIN:
        middle = (low + high) // 2
        file.seek(middle)
        file.readline(LINE_BYTES_MAX)  # the rest of a line that starts before the middle
        begins = file.tell()
        found = (event_in(file.readline(LINE_BYTES_MAX), layout) or {}).get(column)
        if type(found) is int and found <= value:
            low = begins
        else:
            high = middle
    return file.seek(low)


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
