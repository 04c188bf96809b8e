"""Finds the events of one session in audit files, and tells who owned it at a moment.

A search begins with the newest file. It looks for the id of the session in large blocks, and parses only the lines that
hold it. So it takes less than a second in a trail of a million events. The search checks nothing. `why_unproven`
has the verifier do that for an answer.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import orjson

from raftstore.audit.lines import GAP_EVENT, LINE_BYTES_MAX, TIME_ENDS, Line, first_of
from raftstore.audit.read import event_in, lines_of, open_lines, read_layout
from raftstore.audit.verify import verify_files

BLOCK_BYTES = 1 << 16
# No other event sets the owner of a session. The last one exists only in data format 1, where sticky sessions moved.
OWNER_EVENTS = ("SessionCreated", "Revived", "OwnerChanged", "SessionAdmitted")


def search(paths: Sequence[Path], session_id: str | None) -> Iterator[Line]:
    """Yield the events of a session, or of all, and the gaps in the files of one node. The newest come first.

    The `head` of each event is the chain head after its batch. The `wall_ms` of a gap is the time of the last event
    before it. The first gap begins where the files end, and has no `to`.
    """
    needle = b"" if session_id is None else b",%b," % orjson.dumps(session_id)
    following = None  # the number of the first event in the next file
    for path in reversed(paths):
        found = []
        before = b""
        lacks_head = False
        with open_lines(path) as file:
            layout = read_layout(path, file)
            while block := file.read(BLOCK_BYTES) + file.readline(LINE_BYTES_MAX):
                if not (lacks_head or needle in block or block.startswith(b"{") or b"\n{" in block):
                    block = block[block.rfind(b"\n", 0, block.rfind(b"\n")) + 1 :]  # Only the last whole line counts.
                for line in block.splitlines(keepends=True):
                    if needle in line or line.startswith(b"{") or (lacks_head and not line.endswith(TIME_ENDS)):
                        found.append((line, before))
                        lacks_head = line.endswith(TIME_ENDS)
                    if line.endswith(b"\n"):  # A crash or a running writer can leave half a line at the end.
                        before = line
        last = event_in(before, layout) or {"number": first_of(path) - 1}
        head = None
        if following is None or last["number"] + 1 < following:
            yield _gap(last["number"] + 1, following and following - 1, last)
        following = first_of(path)
        for line, before in reversed(found):
            fields = event_in(line, layout) or {"event": None}
            if fields["event"] == GAP_EVENT:
                yield _gap(fields.get("from", 0), fields["to"], event_in(before, layout) or {})
            elif fields["event"]:
                head = fields.setdefault("head", head)
                if session_id in (None, fields.get("session_id")):
                    yield fields


def _gap(first: int, last: int | None, before: Line) -> Line:
    number = last or first - 1
    wall_ms = before.get("wall_ms", 0)
    return {"event": GAP_EVENT, "number": number, "from": first, "to": last, "wall_ms": wall_ms}


class OwnerFound(NamedTuple):
    """What the files of one node say about the owner of a session at a moment."""

    last: Line | None  # the newest event of the session up to the moment
    since: Line | None  # the event that had made its owner the owner
    later: Line | None  # the next event that set an owner, if it came soon
    gaps: list[Line]  # what is missing between `last` and the moment


def owner_at(paths: Sequence[Path], session_id: str, at_ms: int) -> OwnerFound:
    """Search the files of one node for the owner of a session. Raises OSError or FormatError if one cannot be read."""
    end = len(paths)
    while end > 1 and _begins_ms(paths[end - 1]) > at_ms:
        end -= 1
    last = later = None
    gaps: list[Line] = []
    for event in search(paths[: end + 1], session_id):  # the file after the moment, too, because of `later`
        if event["wall_ms"] > at_ms:
            later = event if event["event"] in OWNER_EVENTS else later
        elif event["event"] == GAP_EVENT:
            gaps += [] if last else [event]
        elif event["event"] != "Refused":
            last = last or event
            if event["epoch"] != last["epoch"]:  # The event that began this epoch is missing.
                break
            if event["event"] in OWNER_EVENTS:
                return OwnerFound(last, event, later, gaps)
    return OwnerFound(last, None, later, gaps)


def why_unproven(paths: Sequence[Path], found: OwnerFound, at_ms: int) -> str | None:
    """Return why the hash chain does not bear out what `owner_at` has found in these files, or None if it does.

    This verifies the files from the oldest event of the answer to the moment, or to its newest event. So it also finds
    an event in between that was changed to hide it from the search.
    """
    numbers = [event["number"] for event in (found.since, found.last, found.later) if event is not None]
    if not numbers:
        return None
    begin = max((at for at, path in enumerate(paths) if first_of(path) <= min(numbers)), default=0)
    needed = [path for path in paths[begin + 1 :] if first_of(path) <= max(numbers) or _begins_ms(path) <= at_ms]
    report = verify_files([paths[begin], *needed])
    if report.problems:
        return f"{paths[begin].parent}: {report.problems[0]}"
    if max(numbers) > report.last:
        return f"{paths[begin].parent}: no chain head covers event {max(numbers)}, which may still be being written"
    return None


def _begins_ms(path: Path) -> int:
    """The time of the first event in a file."""
    with open_lines(path) as file:
        layout = read_layout(path, file)
        events = (event_in(line, layout) for line in lines_of(file))
        return next((event["wall_ms"] for event in events if event and "wall_ms" in event), 0)
