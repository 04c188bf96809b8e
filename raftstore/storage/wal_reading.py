"""Reads the write-ahead log when a node starts, and decides which of its bytes are valid.

A crash may leave a half-written group of records at the end of the log. It was never reported as durable, so the node
may truncate it. Damage anywhere else may affect an entry that was acknowledged, and then the node must refuse to start.
This module distinguishes the two cases. It only reads, and `wal.py` makes the repairs.

That is possible because the log is written in a strict order. A group is written only after all groups before it are
durable. A segment (one file of the log) is created only after all groups in the segments before it are durable, and it
gets its name only when its own header and its full length are. At any moment, therefore, **at most the last group is
not durable**, and it is not acknowledged either.

When no new group arrives for a moment, the worker writes a *mark* after the last one. It records that everything before
it is durable. The next group overwrites it.

Now suppose that at some offset X there is no intact group where one should be.

1. **Something valid follows**: a mark or the header of a group after X, or another segment. It was written after X had
   become durable, so what is at X has changed since. The node refuses to start. It also refuses a segment that has no
   valid header or that is shorter than its header says, because both were durable before the segment got its name.
2. **Nothing valid follows.** Then the group at X was being written when the machine stopped. Its sync had not returned,
   or had returned just before, because otherwise the mark or the next group would follow. The node truncates the group.

An interrupted write never looks like case 1. A crash may leave any part of its bytes, in any order, but one group has
only one header, and that is at X itself. Old or copied bytes do not count as a header, because its checksum covers the
segment's random id and the offset.

One gap remains. The last acknowledged group may be damaged while the mark after it is not on the disk. This looks like
case 2, so the group is lost. It takes a crash and damage together, soon after the group was written: the kernel writes
the mark back after a while, and a graceful shutdown syncs it.

All this relies on two properties of the disk. Whatever a sync has confirmed persists, and a write changes no bytes but
its own.
"""

from contextlib import closing
from dataclasses import dataclass, field
from typing import NamedTuple

from raftstore.errors import CorruptionError, StorageError
from raftstore.protocol.formats import other_format, unknown_format
from raftstore.storage.values import REMEDY, Entry
from raftstore.storage.wal_format import (
    FORMAT_VERSION,
    GROUP_HEADER_BYTES,
    HEADER_BYTES,
    Group,
    Record,
    RecordType,
    SegmentHeader,
    TermRuns,
    content_end,
    decode_group,
    decode_records,
    decode_segment_header,
    find_group,
    segment_version,
)
from raftstore.system.disk import Disk

SEGMENT_SUFFIX = ".wal"
UNFINISHED_SUFFIX = ".wal.new"  # a segment has this suffix until its header and length are durable


class Owner(NamedTuple):
    """The digests of the cluster's name and the node's id, which every segment must have."""

    cluster: bytes
    node: bytes


@dataclass(slots=True)
class Segment:
    """One segment. `index_max` is the highest index of any entry in it, removed ones included."""

    path: str
    header: SegmentHeader
    index_max: int = 0


@dataclass(slots=True)
class Tail:
    """The end of the last segment.

    The next group goes to `offset`. There may be bytes of an interrupted write from `offset` to `dirty_end`.
    `last_group` is where the last intact group starts, or None if the segment has none. `marked` says whether the mark
    is at `offset`.
    """

    offset: int = HEADER_BYTES
    next_seq: int = 1
    last_group: int | None = None
    marked: bool = False
    dirty_end: int = HEADER_BYTES


@dataclass(slots=True)
class LogContents:
    """Everything in a log's directory. `unfinished` lists the segments that were being created."""

    runs: TermRuns
    segments: list[Segment] = field(default_factory=list)
    entries: list[Entry] = field(default_factory=list)
    tail: Tail = field(default_factory=Tail)
    unfinished: list[str] = field(default_factory=list)


def segment_name(seq: int, first_index: int) -> str:
    """Return the file name of a segment. Sorted names are in the order of the segments."""
    return f"{seq:016d}-{first_index:016d}{SEGMENT_SUFFIX}"


def list_segments(disk: Disk, directory: str) -> list[str]:
    """Return the paths of the segments, oldest first."""
    return [f"{directory}/{name}" for name in disk.listdir(directory) if name.endswith(SEGMENT_SUFFIX)]


def list_unfinished(disk: Disk, directory: str) -> list[str]:
    """Return the paths of segments that were being created when the node stopped. Nothing was written to them."""
    return [f"{directory}/{name}" for name in disk.listdir(directory) if name.endswith(UNFINISHED_SUFFIX)]


def corrupt(path: str, offset: int, problem: str) -> CorruptionError:
    """Return the error with which a node refuses to start. It names the file, offset, problem and remedy."""
    return CorruptionError(f"{path}: offset {offset}: {problem}; {REMEDY}")


def check_segment_format(path: str, data: bytes) -> None:
    """Raise FormatError if the segment that starts with `data` has an intact header of another format version."""
    version = segment_version(data)
    if version is not None and version != FORMAT_VERSION:
        raise other_format(path, "the segment", version, FORMAT_VERSION)


def check_unfinished(disk: Disk, path: str) -> None:
    """Raise StorageError unless the file is the leftover of an interrupted segment creation, and so safe to delete."""
    data = read_file(disk, path)
    check_segment_format(path, data)
    if content_end(data) > HEADER_BYTES:
        raise corrupt(path, HEADER_BYTES, "the name says that this segment was never used, but it is not empty")


def read_log(disk: Disk, directory: str, owner: Owner | None, *, keep_after: int = 0) -> LogContents:
    """Read all segments in `directory`, oldest first. Nothing on the disk is changed.

    Entries up to index `keep_after` are checked but not returned. If `owner` is None, the log may belong to any node.

    Raises CorruptionError in case 1 above, FormatError for another format version, and StorageError for a segment of
    another node or cluster.
    """
    contents = LogContents(TermRuns(0, 0))
    for path in list_segments(disk, directory):
        data = read_file(disk, path)
        check_segment_format(path, data)
        header = decode_segment_header(data)
        if header is None:
            raise corrupt(path, 0, "the segment's header is damaged")
        if owner is not None and owner != (header.cluster, header.node):
            raise StorageError(f"{path}: the segment belongs to another node or cluster; move it out of this directory")
        if len(data) < header.size_bytes:
            raise corrupt(path, len(data), f"the file was cut short; it must have {header.size_bytes} bytes")
        _add_segment(contents, path, header)
        _read_segment(contents, data, keep_after)
    contents.unfinished = list_unfinished(disk, directory)
    for path in contents.unfinished:
        check_unfinished(disk, path)
    if contents.unfinished and contents.segments:
        _check_before_unfinished(contents)
    return contents


def read_file(disk: Disk, path: str) -> bytes:
    """Return the bytes of a whole file."""
    with closing(disk.open(path, read_only=True)) as file:
        return file.pread(file.size(), 0)


def _add_segment(contents: LogContents, path: str, header: SegmentHeader) -> None:
    """Add a segment to `contents`. Raise CorruptionError if it does not start where the previous one ends."""
    if not contents.segments:
        contents.runs = TermRuns(header.last_index, header.last_term or (None if header.last_index else 0))
        contents.tail.next_seq = header.group_seq + 1
    else:
        before = contents.segments[-1]
        if (header.seq, header.previous_id) != (before.header.seq + 1, before.header.segment_id):
            raise corrupt(path, 0, f"the segment does not follow {before.path}, so one is missing or replaced")
        if header.group_seq + 1 != contents.tail.next_seq:
            lost = f"group {contents.tail.next_seq} is missing, because this segment once ended with {header.group_seq}"
            raise corrupt(before.path, contents.tail.offset, lost)
        if header.last_index != contents.runs.last_index:
            problem = f"the segment begins after entry {header.last_index}, but the log so far ends with entry"
            raise corrupt(path, 0, f"{problem} {contents.runs.last_index}")
    contents.segments.append(Segment(path, header))
    contents.tail = Tail(next_seq=contents.tail.next_seq)


def _check_before_unfinished(contents: LogContents) -> None:
    """Raise CorruptionError if the last segment ends in more than a half-written mark.

    The next segment was being created, so every group in this one was durable.
    """
    segment = contents.segments[-1]
    tail = contents.tail
    if tail.dirty_end > tail.offset + GROUP_HEADER_BYTES:
        raise corrupt(
            segment.path, tail.offset, "the log is damaged here, because the next segment had already been started"
        )


def _read_segment(contents: LogContents, data: bytes, keep_after: int) -> None:
    """Read the groups of the last segment in `contents` up to the first that is not intact, and check what follows."""
    segment = contents.segments[-1]
    tail = contents.tail
    segment_id = segment.header.segment_id
    while True:
        group = decode_group(data, tail.offset, segment_id)
        if group is None:
            break
        if group.seq != tail.next_seq:
            raise corrupt(segment.path, tail.offset, f"group {group.seq} is where group {tail.next_seq} belongs")
        if group.records == 0:
            tail.marked = True
            break
        records = decode_records(data, group)
        if records is None:
            break
        for record in records:
            _apply(contents, segment, group, record, keep_after)
        tail.last_group = group.offset
        tail.offset = group.end
        tail.next_seq = group.seq + 1
    search_from = tail.offset + (GROUP_HEADER_BYTES if tail.marked else 1)
    tail.dirty_end = max(tail.offset, content_end(data))
    later = find_group(data, search_from, segment_id, tail.dirty_end)
    if later is not None:  # case 1 above: what is at `tail.offset` was durable before this later group was written
        problem = f"the log is damaged here, because the later group {later.seq} at offset {later.offset} is intact"
        raise corrupt(segment.path, tail.offset, problem)


def _apply(contents: LogContents, segment: Segment, group: Group, record: Record, keep_after: int) -> None:
    """Apply one record to the contents read so far."""
    runs = contents.runs
    entries = contents.entries
    index = record.at
    if record.type == RecordType.ENTRY:
        problem = runs.problem_with(index, record.term)
        if problem is not None:
            raise corrupt(segment.path, group.offset, problem)
        runs.append(index, record.term)
        segment.index_max = max(segment.index_max, index)
        if index > keep_after:
            entries.append((record.payload, index, record.term))
    elif record.type == RecordType.TRUNCATE and 0 < index <= runs.last_index + 1:
        runs.truncate_from(index)
        while entries and entries[-1][1] >= index:
            entries.pop()
    elif record.type == RecordType.RESET:
        contents.runs = TermRuns(index, record.term)
        entries.clear()
    elif record.type == RecordType.TRUNCATE:
        raise corrupt(segment.path, group.offset, f"a record has the impossible index {index}")
    else:
        raise unknown_format(segment.path, f"the group at offset {group.offset}", "record type", record.type)
