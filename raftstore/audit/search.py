"""Finds the events of one session in audit files, and determines who owned it at a given time.

A search starts with the newest file. It scans large blocks for the session id and parses only the lines that contain
it, so it takes less than a second on a trail of a million events. The search verifies nothing. `why_unproven` checks
whether the verifier confirms an answer. `events_since` reads in the other direction, and streams its results.
"""

import errno
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

import orjson

from raftstore.audit.layouts import Layout
from raftstore.audit.lines import GAP_EVENT, LINE_BYTES_MAX, TIME_ENDS, Line, first_of, is_skip
from raftstore.audit.read import OS_DISK, Source, Trail, event_in, lines_of, open_lines, read_layout
from raftstore.audit.verify import BATCH_BYTES_MAX, GAPS_MAX, VerifyReport
from raftstore.protocol.ops import NUMBER_MAX

BLOCK_BYTES = 1 << 16
BEGINNING_LINES = 1000  # A file with no event in this many lines has no start time, and is always searched.
# The memory limit for one session's lines in one file. Beyond it the search fails, and names the file.
FOUND_BYTES_MAX = 256 << 20
FOUND_OVERHEAD_BYTES = 128  # the memory that a matching line needs besides its own bytes
# No other event sets the owner of a session. The last one exists only in data format 1, where sticky sessions moved.
OWNER_EVENTS = ("SessionCreated", "Revived", "OwnerChanged", "SessionAdmitted")


def search(paths: Sequence[Path], session_id: str, disk: Source = OS_DISK) -> Iterator[Line]:
    """Yield the events of a session and the gaps in one node's files, newest first.

    The `head` of each event is the chain head after its batch. The `wall_ms` of a gap is the time of the last event
    before it. The first gap starts where the files end, and has no `to`. If the oldest files are gone, the last gap
    starts at event 1.
    """
    following = None  # the number of the first event in the next file
    for path in reversed(paths):
        found = []
        found_bytes = 0
        with open_lines(path, disk) as file:
            scan = _Scan(path, file, session_id)
            for line, before in scan:
                found.append((line, before))
                found_bytes += len(line) + len(before) + FOUND_OVERHEAD_BYTES
                if found_bytes > FOUND_BYTES_MAX:
                    problem = f"too many lines here may be about {session_id} (FOUND_BYTES_MAX); is the file damaged?"
                    raise OSError(errno.EFBIG, problem, str(path))
        last = scan.last_event()
        if following is None or last["number"] + 1 < following:
            yield _gap(last["number"] + 1, following and following - 1, last)
        following = first_of(path)
        head = None
        for line, before in reversed(found):
            if fields := _event_or_gap(line, before, scan.layout):
                if fields["event"] != GAP_EVENT:
                    head = fields.setdefault("head", head)
                if _is_wanted(fields, session_id):
                    yield fields
    yield from _before(paths)


def events_since(
    paths: Sequence[Path], session_id: str | None = None, since_ms: int | None = None, disk: Source = OS_DISK
) -> Iterator[Line]:
    """Yield the events of one or all sessions, and the gaps, since a given time, oldest first.

    They look like those of `search`, and the last is the gap that starts where the files end. `concerns` says which
    events belong to a session. At most one batch is in memory, however many events there are.
    """
    if since_ms is None or not (paths and 0 < begins_ms(paths[0], disk) < since_ms):
        yield from _before(paths)
    if since_ms is None:
        yield from _forward(paths, session_id, disk)
        return
    gaps: list[Line] = []  # Only the next event shows whether they end before that time.
    for event in _forward(_from(paths, since_ms, disk), session_id, disk):
        if event["event"] == GAP_EVENT and len(gaps) < GAPS_MAX:
            gaps.append(event)
            continue
        if event["event"] == GAP_EVENT or event["wall_ms"] >= since_ms:
            yield from (*gaps, event)
        gaps = []
    yield from gaps


def concerns(event: Line, session_id: str | None) -> bool:
    """Whether the event is a gap, is about this session, or changes an entry PREFIX/SESSION of the shared table.

    Such entries define a gateway's client, so their events say who added, changed or removed it. None matches all.
    """
    if _is_wanted(event, session_id):
        return True
    return any(entry.partition("/")[2] == session_id for entry in entries_changed_by(event))


def entries_changed_by(event: Mapping[str, Any]) -> dict[str, bool]:
    """Return the entries of the shared table that the event names, with True if written and False if deleted."""
    words = str(event.get("detail")).split() if event["event"] == "TableChanged" else []
    return {word[1:]: word[0] == "+" for word in words if word[0] in "+-"}


def needle_for(session_id: str) -> bytes:
    """Return bytes that the line of each of this session's events contains."""
    # An argument that is not UTF-8 has surrogates, which orjson refuses. No session has such an id.
    return b",%b," % orjson.dumps(session_id.encode(errors="replace").decode())


def _before(paths: Sequence[Path]) -> list[Line]:
    """Return the gap before the oldest file, if older ones were deleted or moved away."""
    return [_gap(1, first_of(paths[0]) - 1, {})] if paths and first_of(paths[0]) > 1 else []


def _forward(paths: Sequence[Path], session_id: str | None, disk: Source) -> Iterator[Line]:
    last: Line = {"number": first_of(paths[0]) - 1 if paths else 0}
    for path in paths:
        try:
            file = open_lines(path, disk)
        except FileNotFoundError:  # It was deleted or archived while a slow reader was busy. A gap reports that.
            continue
        with file:
            if last["number"] + 1 < first_of(path):
                yield _gap(last["number"] + 1, first_of(path) - 1, last)
            scan = _Scan(path, file, session_id, with_entries=True)
            for batch in _batches(scan):
                yield from (event for event in _with_head(batch, scan.layout) if concerns(event, session_id))
        last = scan.last_event()
    yield _gap(last["number"] + 1, None, last)


class _Scan:
    """Iterates over the lines of a file that matter for a session, or over all. Each comes with the line before it.

    Gaps matter too, and so does the line with the chain head of each batch that holds an event of the session.
    """

    def __init__(self, path: Path, file: BinaryIO, session_id: str | None, *, with_entries: bool = False) -> None:
        self.layout = read_layout(path, file)
        self._path = path
        self._file = file
        self._needle = b"" if session_id is None else needle_for(session_id)
        self._entry = b"/" + self._needle[2:-2] if with_entries else None
        self._before = b""

    def __iter__(self) -> Iterator[tuple[bytes, bytes]]:
        lacks_head = False
        while block := self._file.read(BLOCK_BYTES) + self._file.readline(LINE_BYTES_MAX):
            if not (lacks_head or self._may_match(block) or block.startswith(b"{") or b"\n{" in block):
                block = block[block.rfind(b"\n", 0, block.rfind(b"\n")) + 1 :]  # Only the last whole line counts.
            for line in block.splitlines(keepends=True):
                if self._may_match(line) or line.startswith(b"{") or (lacks_head and not line.endswith(TIME_ENDS)):
                    yield line, self._before
                    lacks_head = line.endswith(TIME_ENDS)
                if line.endswith(b"\n"):  # A crash or a running writer can leave a partial line at the end.
                    self._before = line

    def _may_match(self, text: bytes) -> bool:
        return self._needle in text or (self._entry is not None and self._entry in text)

    def last_event(self) -> Line:
        """Return the last event or gap of the file. Call this after iterating."""
        return event_in(self._before, self.layout) or {"number": first_of(self._path) - 1}


def _batches(lines: Iterable[tuple[bytes, bytes]]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Group the lines up to each chain head. A damaged batch with no end is yielded in parts."""
    batch = []
    batch_bytes = 0
    for line, before in lines:
        batch.append((line, before))
        batch_bytes += len(line) + len(before) + FOUND_OVERHEAD_BYTES
        if not line.endswith(TIME_ENDS) or batch_bytes > BATCH_BYTES_MAX:
            yield batch
            batch = []
            batch_bytes = 0
    if batch:
        yield batch


def _with_head(batch: Sequence[tuple[bytes, bytes]], layout: Layout | None) -> Iterator[Line]:
    """Parse the lines of a batch, and give each event the chain head of the last one."""
    end = _event_or_gap(*batch[-1], layout)
    head = end.setdefault("head", None) if end and end["event"] != GAP_EVENT else None
    for line, before in batch[:-1]:
        if fields := _event_or_gap(line, before, layout):
            yield fields | {"head": head}
    if end:
        yield end


def _event_or_gap(line: bytes, before: bytes, layout: Layout | None) -> Line | None:
    fields = event_in(line, layout)
    if fields is not None and fields["event"] == GAP_EVENT:
        return None if is_skip(fields) else _gap(fields.get("from"), fields["to"], event_in(before, layout) or {})
    return fields if fields and fields["event"] else None


def _is_wanted(event: Line, session_id: str | None) -> bool:
    return event["event"] == GAP_EVENT or session_id in (None, event.get("session_id"))


def _gap(first: object, last: int | None, before: Line) -> Line:
    first = first if type(first) is int else 0
    number = last or first - 1
    wall_ms = 0 if before.get("event") == GAP_EVENT else before.get("wall_ms", 0)
    return {"event": GAP_EVENT, "number": number, "from": first, "to": last, "wall_ms": wall_ms}


class OwnerFound(NamedTuple):
    """What one node's files say about the owner of a session at a given time."""

    last: Line | None  #: The session's newest event up to that time.
    since: Line | None  #: The event that gave the session its owner.
    later: Line | None  #: The next event that set an owner, if it followed soon.
    gaps: list[Line]  #: What is missing between `last` and that time.


def owner_at(paths: Sequence[Path], session_id: str, at_ms: int, disk: Source = OS_DISK) -> OwnerFound:
    """Search the files of one node for the owner of a session. Raises OSError or FormatError if one cannot be read."""
    last = later = newer = None
    gaps: list[Line] = []
    for event in search(_up_to(paths, at_ms, disk), session_id, disk):
        if event["wall_ms"] > at_ms:
            later = event if event["event"] in OWNER_EVENTS else later
            if last is None:  # A gap at the start of a file has no time. It is now known to be after `at_ms`.
                gaps = [gap for gap in gaps if gap["wall_ms"]]
        elif event["event"] == GAP_EVENT:
            gaps += [] if last or len(gaps) > GAPS_MAX else [event]  # With more, the verifier rejects the answer.
        elif event["event"] != "Refused":
            last = last or event
            if newer is not None and _lacks_start_of_epoch(event, newer):
                break
            if event["event"] in OWNER_EVENTS:
                return OwnerFound(last, event, later, gaps)
            newer = event
    return OwnerFound(last, None, later, gaps)


def _lacks_start_of_epoch(older: Line, newer: Line) -> bool:
    """Return whether a change of owner may be missing between two events. A new handle raises the epoch too."""
    is_next = type(older["state_version"]) is int and older["state_version"] + 1 == newer["state_version"]
    return older["epoch"] != newer["epoch"] and not is_next


def relied_on(trail: Trail, found: OwnerFound, at_ms: int) -> Trail:
    """Return the files that could affect the result of `owner_at`, from the oldest event in that result onward.

    This includes the first file after `at_ms`, because an event whose time was moved forward could be hidden there.
    """
    oldest = found.since or found.last
    searched = trail._replace(paths=_up_to(trail.paths, at_ms, trail.disk))
    return searched.between(oldest["number"] if oldest else NUMBER_MAX, NUMBER_MAX)


def why_unproven(report: VerifyReport, found: OwnerFound, at_ms: int) -> str | None:
    """Return why the hash chain does not confirm the result of `owner_at`, or None if it does.

    `report` covers the files that `relied_on` returned, so this also detects an event that was changed or removed to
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
    """Return the files up to `at_ms` and the next one, which may show what became of the owner."""
    end = len(paths)
    while end > 1 and begins_ms(paths[end - 1], disk) > at_ms:
        end -= 1
    return paths[: end + 1]


def _from(paths: Sequence[Path], since_ms: int, disk: Source) -> Sequence[Path]:
    """Return the newest file that starts before `since_ms`, and all later ones. Files without a time do not count."""
    begin = max(0, len(paths) - 1)
    while begin > 0 and not 0 < begins_ms(paths[begin], disk) < since_ms:
        begin -= 1
    return paths[begin:]


def begins_ms(path: Path, disk: Source) -> int:
    """Return the time of the first event in a file."""
    with open_lines(path, disk) as file:
        layout = read_layout(path, file)
        events = (event_in(line, layout) for line in islice(lines_of(file), BEGINNING_LINES))
        return next((event["wall_ms"] for event in events if event and event["event"] != GAP_EVENT), 0)
