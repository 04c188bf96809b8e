"""The write-ahead log: every entry of the Raft log is in these files before the node acknowledges it.

The log is a sequence of files, the *segments*. Records are collected in memory until `sync` writes all of them as one
*group* and waits for the disk. One sync thus covers everything that is pending.

After a crash, `wal_reading.py` must distinguish an interrupted write from data that was damaged later. It can do so
because of the order in which this file writes:

- A group is written only after the group before it is durable.
- A segment gets its name only after its header and its full length are durable. Everything in the segments before it is
  durable then, too.
- Nothing that is durable is ever changed or truncated. If the Raft log loses entries to a new leader, a TRUNCATE record
  is appended. If a snapshot replaces the log, a RESET record is. Disk space is reclaimed when a whole segment is
  deleted.

The callers decide when to sync, and on which thread. After an OSError they must stop using the log, because the state
on disk is unknown.
"""

from collections.abc import Callable, Sequence

from raftstore.storage.values import PARTIAL_WRITE, Entry, Limits, StorageAlert
from raftstore.storage.wal_format import (
    GROUP_HEADER_BYTES,
    HEADER_BYTES,
    RECORD_HEADER_BYTES,
    Record,
    RecordType,
    SegmentHeader,
    TermRuns,
    encode_group,
    encode_segment_header,
    group_bytes,
)
from raftstore.storage.wal_reading import (
    SEGMENT_SUFFIX,
    UNFINISHED_SUFFIX,
    LogContents,
    Owner,
    Segment,
    Tail,
    segment_name,
)
from raftstore.system.disk import Disk, File

SEGMENT_ID_BYTES = 16


class Wal:
    """The log of one node. One thread at a time may use it. Every method may raise OSError.

    `contents` is what `read_log` found in the directory. If it is empty, call `begin_segment` next. Otherwise call
    `repair`.
    """

    def __init__(
        self,
        disk: Disk,
        directory: str,
        owner: Owner,
        limits: Limits,
        entropy: Callable[[int], bytes],
        contents: LogContents,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._owner = owner
        self._limits = limits
        self._entropy = entropy
        self.runs = contents.runs  # the log's entries, including unsynced ones
        self._segments = contents.segments
        self._tail: Tail = contents.tail
        self._file: File | None = None
        self._pending: list[Record] = []
        self._pending_bytes = 0
        self._written = (contents.runs.last_index, contents.runs.last_term)  # the last entry, excluding pending ones

    # --- recovery ------------------------------------------------------------------------------------
    def repair(self, contents: LogContents) -> list[StorageAlert]:
        """Remove what was never acknowledged, and make what was read durable. Returns an event for each removal.

        This process may have read bytes that are only in the page cache, because the previous process was killed before
        its sync or because its sync failed. That can be true of the last group only, since all others were durable
        before it was written. The last group is therefore rewritten and synced before anything relies on it. Writing
        the same bytes again cannot harm them.
        """
        events: list[StorageAlert] = []
        for path in contents.unfinished:
            detail = "this segment was being created when the node stopped; it was empty and has been removed"
            events.append(StorageAlert(PARTIAL_WRITE, path, 0, detail))
            self._disk.unlink(path)
        self._disk.sync_dir(self._directory)
        segment = self._segments[-1]
        tail = self._tail
        mark_end = tail.offset + (GROUP_HEADER_BYTES if tail.marked else 0)
        if tail.dirty_end > mark_end:
            detail = f"{tail.dirty_end - mark_end} bytes were removed; their write had never been acknowledged"
            events.append(StorageAlert(PARTIAL_WRITE, segment.path, tail.offset, detail))
        self._file = file = self._disk.open(segment.path)
        start = tail.last_group if tail.last_group is not None else 0
        file.pwrite(file.pread(tail.offset - start, start), start)
        file.pwrite(encode_segment_header(segment.header), 0)
        if tail.dirty_end > tail.offset:
            file.pwrite(bytes(tail.dirty_end - tail.offset), tail.offset)
        # The zeros must be durable before a new group is written there. Otherwise another crash could leave a mixture
        # of the removed bytes and the new group, and if both have the same length, its checksums could be valid.
        file.datasync()
        self._write_mark()
        file.datasync()
        return events

    # --- writing -------------------------------------------------------------------------------------
    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries, which are durable after `sync`.

        If one of them does not follow the one before it or is too large, this raises ValueError and adds none of them.
        """
        index = self.runs.last_index
        term = self.runs.last_term
        for payload, entry_index, entry_term in entries:
            if entry_index != index + 1 or entry_term < term:
                found = f"entry {entry_index} of term {entry_term}"
                raise ValueError(f"{found} does not follow entry {index} of term {term}")
            if len(payload) > self._limits.record_bytes_max:
                raise ValueError(f"entry {entry_index} has {len(payload)} bytes, which is above record_bytes_max")
            index = entry_index
            term = entry_term
        for payload, entry_index, entry_term in entries:
            self._add(Record(RecordType.ENTRY, entry_index, entry_term, payload))
            self.runs.append(entry_index, entry_term)

    def truncate_from(self, index: int) -> None:
        """Remove all entries from `index` on. This is durable after `sync`."""
        if not self.runs.base_index < index <= self.runs.last_index:
            has = f"the log has the entries {self.runs.base_index + 1} to {self.runs.last_index}"
            raise ValueError(f"cannot remove the entries from {index} on, because {has}")
        self._add(Record(RecordType.TRUNCATE, index, 0, b""))
        self.runs.truncate_from(index)

    def sync(self) -> None:
        """Make everything that was added durable, with one write and one sync."""
        if not self._pending:
            return
        size_bytes = self._segments[-1].header.size_bytes  # the configured size may have changed since
        if self._tail.offset + group_bytes(self._pending) > size_bytes - GROUP_HEADER_BYTES:
            self.begin_segment()
        file, segment = self._active()
        tail = self._tail
        data = encode_group(self._pending, tail.next_seq, tail.offset, segment.header.segment_id)
        file.pwrite(data, tail.offset)
        file.datasync()
        tail.offset += len(data)
        tail.next_seq += 1
        tail.marked = False
        for record in self._pending:
            if record.type == RecordType.ENTRY and record.at > segment.index_max:
                segment.index_max = record.at
        self._pending = []
        self._pending_bytes = 0
        self._written = (self.runs.last_index, self.runs.last_term)

    def mark(self) -> None:
        """Write the mark after the last group, which records that the group is durable.

        The mark itself is not synced. It only helps to detect damage at the next start, and nothing waits for it.
        """
        if not self._tail.marked:
            self._write_mark()

    def reset(self, index: int, term: int) -> None:
        """Remove every entry, and continue after the durable snapshot at (`index`, `term`). Durable on return."""
        self._pending = []
        self._pending_bytes = 0
        self.begin_segment()
        self.runs = TermRuns(index, term)
        self._add(Record(RecordType.RESET, index, term, b""))
        self.sync()  # before the old segments are deleted, so that a crash leaves the old log or the new one
        while len(self._segments) > 1:
            self._drop_oldest()

    def drop_through(self, index: int) -> None:
        """Delete the segments that have nothing beyond `index`.

        A durable snapshot must cover `index`. The active segment is always kept.
        """
        while len(self._segments) > 1 and self._segments[0].index_max <= index:
            self._drop_oldest()

    def close(self) -> None:
        """Sync what is left and the mark after it, and close the file."""
        if self._file is not None:
            self.sync()
            self.mark()
            self._file.datasync()
        self.abandon()

    def abandon(self) -> None:
        """Close the file without writing anything. This is the only call allowed after the disk has failed."""
        if self._file is not None:
            file, self._file = self._file, None
            file.close()

    # --- inside --------------------------------------------------------------------------------------
    def _add(self, record: Record) -> None:
        """Add a record to the next group. If the group would get too large, sync the pending records first."""
        size = RECORD_HEADER_BYTES + len(record.payload)
        room = min(self._limits.group_bytes_max, self._limits.segment_bytes - HEADER_BYTES - 8 * GROUP_HEADER_BYTES)
        if self._pending and self._pending_bytes + size > room:
            self.sync()
        self._pending.append(record)
        self._pending_bytes += size

    def _active(self) -> tuple[File, Segment]:
        if self._file is None:
            raise ValueError("the log is already closed")
        return self._file, self._segments[-1]

    def _write_mark(self) -> None:
        file, segment = self._active()
        tail = self._tail
        file.pwrite(encode_group((), tail.next_seq, tail.offset, segment.header.segment_id), tail.offset)
        tail.marked = True

    def begin_segment(self) -> None:
        """Create the next segment. It is durable, with its name, before any group goes into it.

        It is made larger than configured if the pending group would not fit. That happens after the limits in
        cluster.conf were lowered, because an entry that is part of the log must be stored in any case.
        """
        before = self._segments[-1].header if self._segments else None
        last_index, last_term = self._written
        header = SegmentHeader(
            seq=before.seq + 1 if before else 1,
            segment_id=self._entropy(SEGMENT_ID_BYTES),
            previous_id=before.segment_id if before else bytes(SEGMENT_ID_BYTES),
            cluster=self._owner.cluster,
            node=self._owner.node,
            last_index=last_index,
            last_term=last_term,
            group_seq=self._tail.next_seq - 1,
            size_bytes=max(self._limits.segment_bytes, HEADER_BYTES + group_bytes(self._pending) + GROUP_HEADER_BYTES),
        )
        path = f"{self._directory}/{segment_name(header.seq, last_index + 1)}"
        unfinished = path.removesuffix(SEGMENT_SUFFIX) + UNFINISHED_SUFFIX
        file = self._disk.open(unfinished, create=True)
        file.preallocate(header.size_bytes)
        file.pwrite(encode_segment_header(header), 0)
        file.datasync()
        self._disk.rename(unfinished, path)
        self._disk.sync_dir(self._directory)
        self.abandon()
        self._file = file
        self._segments.append(Segment(path, header))
        self._tail = Tail(next_seq=self._tail.next_seq)

    def _drop_oldest(self) -> None:
        """Delete the oldest segment, durably, so that a crash between two deletions leaves no gap in the sequence."""
        self._disk.unlink(self._segments.pop(0).path)
        self._disk.sync_dir(self._directory)
        self.runs.forget_through(self._segments[0].header.last_index)
