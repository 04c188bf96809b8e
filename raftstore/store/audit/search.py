"""Finds the events of one session in audit files, and tells who owned it at a moment.

A search begins with the newest file. It looks for the id of the session in large blocks, and parses only the lines that
hold it. So it takes less than a second in a trail of a million events. The search checks nothing. `why_unproven`
tells whether the verifier bears out an answer.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import orjson

from raftstore.ops import NUMBER_MAX
from raftstore.store.audit.lines import GAP_EVENT, LINE_BYTES_MAX, TIME_ENDS, Line, first_of
from raftstore.store.audit.read import OS_DISK, Source, Trail, event_in, lines_of, open_lines, read_layout
from raftstore.store.audit.verify import VerifyReport

BLOCK_BYTES = 1 << 16
BEGINNING_LINES = 1000  # A file without an event among so many lines has no time, and is always searched.
# The memory for the lines of one session in one file. Beyond it the search ends, and names the file.
FOUND_BYTES_MAX = 256 << 20
FOUND_OVERHEAD_BYTES = 128  # what a line that was found needs beside its own bytes
# No other event sets the owner of a session. The last one exists only in data format 1, where sticky sessions moved.
OWNER_EVENTS = ("SessionCreated", "Revived", "OwnerChanged", "SessionAdmitted")


def search(paths: Sequence[Path], session_id: str | None, disk: Source = OS_DISK) -> Iterator[Line]:
    """Yield the events of a session, or of all, and the gaps in the files of one node. The newest come first.

    The `head` of each event is the chain head after its batch. The `wall_ms` of a gap is the time of the last event
    before it. The first gap begins where the files end, and has no `to`.
    """
    needle = b"" if session_id is None else b",%b," % orjson.dumps(session_id)
    following = None  # the number of the first event in the next file
    for path in reversed(paths):
        found = []
        found_bytes = 0
        before = b""
        lacks_head = False
        with open_lines(path, disk) as file:
            layout = read_layout(path, file)
            while block := file.read(BLOCK_BYTES) + file.readline(LINE_BYTES_MAX):
                if not (lacks_head or needle in block or block.startswith(b"{") or b"\n{" in block):
                    block = block[block.rfind(b"\n", 0, block.rfind(b"\n")) + 1 :]  # Only the last whole line counts.
                for line in block.splitlines(keepends=True):
                    if needle in line or line.startswith(b"{") or (lacks_head and not line.endswith(TIME_ENDS)):
                        found.append((line, before))
                        found_bytes += len(line) + len(before) + FOUND_OVERHEAD_BYTES
                        lacks_head = line.endswith(TIME_ENDS)
                    if line.endswith(b"\n"):  # A crash or a running writer can leave half a line at the end.
                        before = line
                if session_id is not None and found_bytes > FOUND_BYTES_MAX:
                    problem = f"too many lines here may be about {session_id} (FOUND_BYTES_MAX); is the file damaged?"
                    raise OSError(errno.EFBIG, problem, str(path))
        last = event_in(before, layout) or {"number": first_of(path) - 1}
        head = None
        if following is None or last["number"] + 1 < following:
            yield _gap(last["number"] + 1, following and following - 1, last)
        following = first_of(path)
        for line, before in reversed(found):
            fields = event_in(line, layout) or {"event": None}
            if fields["event"] == GAP_EVENT:
                yield _gap(fields.get("from"), fields["to"], event_in(before, layout) or {})
            elif fields["event"]:
                head = fields.setdefault("head", head)
                if session_id in (None, fields.get("session_id")):
                    yield fields


def _gap(first: object, last: int | None, before: Line) -> Line:
    first = first if type(first) is int else 0
    number = last or first - 1
    wall_ms = 0 if before.get("event") == GAP_EVENT else before.get("wall_ms", 0)
    return {"event": GAP_EVENT, "number": number, "from": first, "to": last, "wall_ms": wall_ms}


class OwnerFound(NamedTuple):
    """What the files of one node say about the owner of a session at a moment."""

    last: Line | None  #: The newest event of the session up to the moment.
    since: Line | None  #: The event that had made its owner the owner.
    later: Line | None  #: The next event that set an owner, if it came soon.
    gaps: list[Line]  #: What is missing between `last` and the moment.


def owner_at(paths: Sequence[Path], session_id: str, at_ms: int, disk: Source = OS_DISK) -> OwnerFound:
    """Search the files of one node for the owner of a session. Raises OSError or FormatError if one cannot be read."""
    last = later = None
    gaps: list[Line] = []
    for event in search(_up_to(paths, at_ms, disk), session_id, disk):
        if event["wall_ms"] > at_ms:
            later = event if event["event"] in OWNER_EVENTS else later
            if last is None:  # A gap at the beginning of a file has no time. Now it is known to be after the moment.
                gaps = [gap for gap in gaps if gap["wall_ms"]]
        elif event["event"] == GAP_EVENT:
            gaps += [] if last else [event]
        elif event["event"] != "Refused":
            last = last or event
            if event["epoch"] != last["epoch"]:  # The event that began this epoch is missing.
                break
            if event["event"] in OWNER_EVENTS:
                return OwnerFound(last, event, later, gaps)
    return OwnerFound(last, None, later, gaps)


def relied_on(trail: Trail, found: OwnerFound, at_ms: int) -> Trail:
    """Return the files that could change what `owner_at` has found, from the oldest event of the answer on.

    The first file after the moment is among them, because an event that was given a later time could hide there.
    """
    oldest = found.since or found.last
    searched = trail._replace(paths=_up_to(trail.paths, at_ms, trail.disk))
    return searched.between(oldest["number"] if oldest else NUMBER_MAX, NUMBER_MAX)


def why_unproven(report: VerifyReport, found: OwnerFound, at_ms: int) -> str | None:
    """Return why the hash chain does not bear out what `owner_at` has found, or None if it does.

    `report` is about the files that `relied_on` has named. So this also finds an event that was changed or removed to
    hide it from the search.
    """
    if report.problems:
        return report.problems[0]
    newest = max((event["number"] for event in (found.last, found.later) if event is not None), default=0)
    if newest > report.last:
        return f"no chain head covers event {newest}, which may still be being written"
    if report.unfinished and not found.gaps and report.last_wall_ms <= at_ms:
        return f"no chain head covers the events after {report.last}, which may still be being written"
    return None


def _up_to(paths: Sequence[Path], at_ms: int, disk: Source) -> Sequence[Path]:
    """The files up to the moment, and the one after it, which may tell what became of the owner."""
    end = len(paths)
    while end > 1 and _begins_ms(paths[end - 1], disk) > at_ms:
        end -= 1
    return paths[: end + 1]


def _begins_ms(path: Path, disk: Source) -> int:
    """The time of the first event in a file."""
    with open_lines(path, disk) as file:
        layout = read_layout(path, file)
        events = (event_in(line, layout) for line in islice(lines_of(file), BEGINNING_LINES))
        return next((event["wall_ms"] for event in events if event and event["event"] != GAP_EVENT), 0)
