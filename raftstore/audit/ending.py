"""Finds where the last complete batch of an audit file ends, and classifies what follows it. Never writes."""

import os
import re
from enum import Enum, auto
from pathlib import Path
from typing import BinaryIO, NamedTuple

from raftstore.audit.layouts import VERSIONS, Layout
from raftstore.audit.lines import LINE_BYTES_MAX, TIME_ENDS, Position, layout_of, parse_line, position_of
from raftstore.audit.read import lines_of, open_lines
from raftstore.system.disk import Disk

_HEADER_BEGINNINGS = [b'{"audit":%d,' % version for version in VERSIONS]
_TORN = re.compile(rb"([\[{][^\0-\x1f]*)?\0*")  # the start of a line, followed by blocks that never reached the disk


class Rest(Enum):
    """What follows the last complete batch."""

    NOTHING = auto()
    UNFINISHED = auto()  # the start of a header or batch that a crash interrupted
    HOLED = auto()  # lines with zeros in between. A power loss leaves that, but so does a disk that loses a block.
    DAMAGED = auto()  # anything else


class Ending(NamedTuple):
    """The end of one file. `offset` is where its last complete batch ends, and `position` is the trail's there."""

    layout: Layout | None  # None without an intact header
    position: Position | None  # None without a complete batch
    offset: int
    size: int
    rest: Rest


def read_ending(path: Path, disk: Disk) -> Ending:
    """Read a whole file. Raises OSError, or FormatError if this release does not support its format."""
    with open_lines(path, disk) as file:
        size = file.seek(0, os.SEEK_END)
        file.seek(0)
        header = file.readline(LINE_BYTES_MAX)
        layout = layout_of(path, header)
        if layout is None:
            return Ending(None, None, 0, size, _without_header(header, size))
        offset, position = _last_batch(file, len(header), layout)
        file.seek(offset)
        return Ending(layout, position, offset, size, _rest(file, layout))


def _without_header(first_line: bytes, size: int) -> Rest:
    if size == 0:
        return Rest.NOTHING
    written = first_line.rstrip(b"\0")  # A file's length may be updated before its last blocks reach the disk.
    if b"\0" in written or (written != first_line and len(first_line) < size):
        return Rest.HOLED
    begins_right = any(beginning.startswith(written[: len(beginning)]) for beginning in _HEADER_BEGINNINGS)
    is_torn = begins_right and _TORN.fullmatch(first_line) and len(first_line) == size
    return Rest.UNFINISHED if is_torn else Rest.DAMAGED


def _last_batch(file: BinaryIO, offset: int, layout: Layout) -> tuple[int, Position | None]:
    """Return the offset after the last complete batch, and the trail's position there (None without a batch).

    `offset` is where the lines after the header start. Blocks that never reached the disk read as zeros. No line holds
    a zero byte, so everything from the first one on is left out.
    """
    end = offset
    position = None
    for line in lines_of(file):
        if b"\0" in line:
            break
        offset += len(line)
        if not line.endswith(TIME_ENDS):  # All other lines of a batch end with their time, and this check is fast.
            fields = parse_line(line, layout)
            if found := fields and position_of(fields):
                end = offset
                position = found
    return end, position


def _rest(file: BinaryIO, layout: Layout) -> Rest:
    """Classify the lines from the current offset to the end of the file."""
    rest = Rest.NOTHING
    for line in lines_of(file):
        if b"\0" in line.rstrip(b"\0"):
            return Rest.HOLED
        is_event_without_head = line.endswith(TIME_ENDS) and parse_line(line, layout) is not None
        if not (is_event_without_head or _TORN.fullmatch(line)):
            return Rest.HOLED if b"\0" in line else Rest.DAMAGED
        rest = Rest.UNFINISHED
    return rest
