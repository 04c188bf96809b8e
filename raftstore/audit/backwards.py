"""Reads the events of one session backward from a log index, within limits that hold for a trail of any size.

The position of that index is found by binary search, so its age does not matter. Nothing is verified.
"""

import re
import time
from bisect import bisect_right
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import BinaryIO

from raftstore.audit.layouts import Layout
from raftstore.audit.lines import LINE_BYTES_MAX, Line
from raftstore.audit.read import BLOCK_BYTES, Source, Trail, event_in, lines_of, open_lines, read_layout, seek_before
from raftstore.audit.search import BEGINNING_LINES, needle_for
from raftstore.protocol.ops import NUMBER_MAX

BACKWARD_BYTES_MAX = 32 << 20  # How much of the trail `session explain` searches for moves before the last one.
BACKWARD_MAX_S = 3.0  # `session explain` searches the trail for this long at most, and then says so.


class SearchLimitError(Exception):
    """The search has read as much as it may. Older events may exist."""


def events_back_from(trail: Trail, session_id: str, index: int, kinds: Collection[str] = ()) -> Iterator[Line]:
    """Yield the session's events, and all of these `kinds`, up to the log entry at `index`, newest first.

    Raises SearchLimitError at either limit, and OSError or FormatError if a file cannot be read.
    """
    needles = [needle_for(text) for text in (session_id, *kinds)]
    paths = trail.paths
    count = bisect_right(range(len(paths)), index, key=lambda at: _first_index(paths[at:], trail.disk))
    left_bytes = BACKWARD_BYTES_MAX
    until_s = time.monotonic() + BACKWARD_MAX_S
    for path in reversed(paths[:count]):
        with open_lines(path, trail.disk) as file:
            layout = read_layout(path, file)
            for block in _blocks_before(file, _end_of_entry(file, layout, index)):
                for line in reversed(_lines_with(needles, block)):
                    event = event_in(line + b"\n", layout)
                    if event and (event.get("session_id") == session_id or event.get("event") in kinds):
                        yield event
                left_bytes -= len(block)
                if left_bytes <= 0 or time.monotonic() > until_s:
                    raise SearchLimitError


def _lines_with(needles: Sequence[bytes], block: bytes) -> list[bytes]:
    """Return the lines of a block that contain any of the needles."""
    present = [re.escape(needle) for needle in needles if needle in block]
    return list(filter(re.compile(b"|".join(present)).search, block.split(b"\n"))) if present else []


def _first_index(paths: Sequence[Path], disk: Source) -> int:
    """Return the log index of the first event in these files."""
    for path in paths:
        with open_lines(path, disk) as file:
            layout = read_layout(path, file)
            for line in islice(lines_of(file), BEGINNING_LINES):
                if (index := _index_in(line, layout)) is not None:
                    return index
    return NUMBER_MAX


def _end_of_entry(file: BinaryIO, layout: Layout | None, index: int) -> int:
    """Return the offset of the first event of a later log entry, or the size of the file."""
    end = seek_before(file, layout, "index", index)
    for line in lines_of(file):
        if (_index_in(line, layout) or 0) > index:
            break
        end += len(line)
    return end


def _index_in(line: bytes, layout: Layout | None) -> int | None:
    index = (event_in(line, layout) or {}).get("index")
    return index if type(index) is int else None


def _blocks_before(file: BinaryIO, end: int) -> Iterator[bytes]:
    """Yield the whole lines before an offset in blocks, last block first. The blocks are those of a compressed file."""
    rest = b""  # the end of a line that begins in an earlier block
    for begin in reversed(range(0, end, BLOCK_BYTES)):
        file.seek(begin)
        block = file.read(min(BLOCK_BYTES, end - begin)) + rest
        rest = block[: min(block.find(b"\n") + 1, LINE_BYTES_MAX)]
        yield block[len(rest) :]
