"""Inspects a data directory without changing or locking it, for `raftstore wal` and `wireguard export --local`.

It reads the files with the same code as a starting node, so both see the same thing. The results are plain values, and
the CLI decides how to show them. The node may be running at the same time. A write in progress then looks like one that
a crash interrupted, and is reported as a NOTE.
"""

from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from typing import NamedTuple

from raftstore.errors import CorruptionError, FormatError
from raftstore.storage import hard_state as hard_states
from raftstore.storage import identity as identities
from raftstore.storage.snapshot_format import check_file, check_format, is_temporary, parse_name, read_chunks
from raftstore.storage.values import Entry, HardState, Limits
from raftstore.storage.wal_format import (
    GROUP_HEADER_BYTES,
    HEADER_BYTES,
    Group,
    Record,
    RecordType,
    decode_group,
    decode_records,
    decode_segment_header,
    find_group,
)
from raftstore.storage.wal_reading import (
    LogContents,
    check_segment_format,
    corrupt,
    list_segments,
    read_file,
    read_log,
)
from raftstore.system.disk import Disk

OK = "ok"
NOTE = "note"  # the next start repairs it, and nothing that was acknowledged is lost
BAD = "bad"  # a node may refuse to start because of this

# How many times `read_copy` tries to read files that the node keeps changing. After that it fails, naming the file.
READ_ATTEMPTS_MAX = 3

CheckEntries = Callable[[str, list[Entry]], None]  # gets the path of a log and its entries, and may raise FormatError


class StorageFinding(NamedTuple):
    """One finding of `verify`. `level` is OK, NOTE or BAD. `offset` is the position in the file, in bytes."""

    level: str
    file: str
    offset: int
    detail: str


class RecordView(NamedTuple):
    """One record of the log. `kind` is ENTRY, TRUNCATE or RESET. `offset` is where its group starts in the file."""

    file: str
    offset: int
    group: int
    kind: str
    at: int
    term: int
    payload: bytes


class StoredCopy(NamedTuple):
    """A node's copy of the state: the chunks of a snapshot, its last index and term, and all entries after it."""

    chunks: list[bytes]
    base: tuple[int, int]
    entries: list[Entry]


def read_copy(disk: Disk, directory: str) -> StoredCopy:
    """Return the newest intact snapshot and the log after it. Raises CorruptionError, FormatError or OSError.

    A running node may delete a file or finish a write between two reads, so an error counts only if it recurs.
    """
    identities.check_format(disk, directory)
    for _ in range(READ_ATTEMPTS_MAX - 1):
        with suppress(CorruptionError, FileNotFoundError):
            return _read_copy(disk, directory)
    return _read_copy(disk, directory)


def _read_copy(disk: Disk, directory: str) -> StoredCopy:
    chunks, (index, term) = _newest_snapshot(disk, f"{directory}/snapshots")
    log = read_log(disk, f"{directory}/wal", None, keep_after=index)
    if log.runs.base_index > index:
        missing = f"the log begins after entry {log.runs.base_index}, but no snapshot reaches beyond entry {index}"
        raise corrupt(f"{directory}/wal", 0, missing)
    is_continued = index == 0 or log.runs.holds(index, term)  # Otherwise the snapshot came from a leader, and is newer.
    return StoredCopy(chunks, (index, term), log.entries if is_continued else [])


def _newest_snapshot(disk: Disk, folder: str) -> tuple[list[bytes], tuple[int, int]]:
    chunk_bytes_max = Limits().snapshot_chunk_bytes_max
    for name in sorted(filter(parse_name, disk.listdir(folder)), reverse=True):
        path = f"{folder}/{name}"
        with suppress(CorruptionError), closing(disk.open(path, read_only=True)) as file:
            check_format(file, path)
            header, _ = check_file(file, path, chunk_bytes_max)
            return [data for _, data in read_chunks(file, path, chunk_bytes_max)], (header.index, header.term)
    return [], (0, 0)


def verify(
    disk: Disk, directory: str, check_entries: CheckEntries = lambda path, entries: None
) -> Iterator[StorageFinding]:
    """Check the identity, the hard state, the snapshots and the log, and whether they are consistent.

    Yields at least one finding for each file. A file from another release ends the check with a finding to that effect,
    because this release cannot determine whether the other files are consistent with it.
    """
    try:
        yield from _verify_identity(disk, directory)
        state = yield from _verify_hard_state(disk, directory)
        snapshot_index = yield from _verify_snapshots(disk, directory)
        yield from _verify_log(disk, directory, state, snapshot_index, check_entries)
    except FormatError as error:
        yield StorageFinding(BAD, error.path, 0, str(error))


def dump(disk: Disk, directory: str, *, first: int = 0, last: int | None = None) -> Iterator[RecordView]:
    """Yield the records of the log in the order in which they were written, from index `first` to index `last`.

    Entries that were removed later are included. Where the log is damaged, this continues past the damage if it can, to
    show what is left. Raises OSError, and FormatError for a directory or a segment from another release.
    """
    with suppress(CorruptionError):
        identities.check_format(disk, directory)
    for path in list_segments(disk, f"{directory}/wal"):
        data = read_file(disk, path)
        check_segment_format(path, data)
        header = decode_segment_header(data)
        if header is None:
            continue
        for group, records in _groups(data, header.segment_id):
            for record in records:
                if record.at >= first and (last is None or record.at <= last):
                    yield _view(path, group, record)


def _groups(data: bytes, segment_id: bytes) -> Iterator[tuple[Group, list[Record]]]:
    """Yield every intact group of a segment, and skip what is damaged."""
    offset = HEADER_BYTES
    while True:
        group = decode_group(data, offset, segment_id) or find_group(data, offset + 1, segment_id)
        if group is None:
            return
        records = decode_records(data, group)
        if records is None:
            offset = group.offset + GROUP_HEADER_BYTES
            continue
        yield group, records
        offset = group.end


def _view(path: str, group: Group, record: Record) -> RecordView:
    known = {int(kind): kind.name for kind in RecordType}
    kind = known.get(record.type, f"UNKNOWN({record.type})")
    return RecordView(path, group.offset, group.seq, kind, record.at, record.term, record.payload)


def _verify_identity(disk: Disk, directory: str) -> Iterator[StorageFinding]:
    path = f"{directory}/identity"
    try:
        identity = identities.read_identity(disk, directory)
    except CorruptionError as error:
        yield StorageFinding(BAD, path, 0, str(error))
        return
    if identity is None:
        problem = "the file is missing: this is not a node's data directory, or its setup was interrupted"
        yield StorageFinding(BAD, path, 0, problem)
    else:
        whose = f"node {identity.node_id!r} of cluster {identity.cluster!r}, {identity.strategy}"
        yield StorageFinding(OK, path, 0, f"{whose}, store {identity.store_id:016x}")


def _verify_hard_state(disk: Disk, directory: str) -> Generator[StorageFinding, None, HardState | None]:
    """Yield findings, and return the hard state if it could be read."""
    path = f"{directory}/{hard_states.FILE_NAME}"
    if not disk.exists(path):
        yield StorageFinding(NOTE, path, 0, "the file is missing: this node has never voted, or the file was lost")
        return None
    try:
        _, state, events = hard_states.read_copies(disk, directory)
    except CorruptionError as error:
        yield StorageFinding(BAD, path, 0, str(error))
        return None
    for event in events:
        yield StorageFinding(NOTE, path, event.offset, event.detail)
    yield StorageFinding(OK, path, 0, f"term {state.term}, voted for {state.voted_for}")
    return state


def _verify_snapshots(disk: Disk, directory: str) -> Generator[StorageFinding, None, int]:
    """Yield findings, and return the index of the newest intact snapshot, or 0 if there is none."""
    newest = 0
    folder = f"{directory}/snapshots"
    for name in disk.listdir(folder) if disk.exists(folder) else []:
        path = f"{folder}/{name}"
        covers = parse_name(name)
        if covers is None:
            if is_temporary(name):
                with suppress(CorruptionError, FileNotFoundError), closing(disk.open(path, read_only=True)) as file:
                    check_format(file, path)
            yield StorageFinding(
                NOTE, path, 0, "this is not a complete snapshot: it is left over, or still being written"
            )
            continue
        file = disk.open(path, read_only=True)
        try:
            check_format(file, path)
            header, sha256 = check_file(file, path, Limits().snapshot_chunk_bytes_max)
            if (header.index, header.term) != covers:
                problem = f"its header says that it covers entry {header.index} of term {header.term}"
                raise corrupt(path, 0, problem)
        except CorruptionError as error:
            yield StorageFinding(BAD, path, 0, str(error))
        else:
            newest = max(newest, header.index)
            detail = f"covers entry {header.index} of term {header.term}, {file.size()} bytes, sha256 {sha256.hex()}"
            yield StorageFinding(OK, path, 0, detail)
        finally:
            file.close()
    return newest


def _verify_log(
    disk: Disk, directory: str, state: HardState | None, snapshot_index: int, check_entries: CheckEntries
) -> Iterator[StorageFinding]:
    folder = f"{directory}/wal"
    try:
        contents = read_log(disk, folder, None)
        if not contents.segments:
            raise corrupt(folder, 0, "the log has no segment file")
    except (CorruptionError, FileNotFoundError) as error:
        yield StorageFinding(BAD, folder, 0, str(error))
        return
    check_entries(folder, contents.entries)
    for segment in contents.segments:
        header = segment.header
        detail = f"segment {header.seq}, after entry {header.last_index} of term {header.last_term}"
        yield StorageFinding(OK, segment.path, 0, detail)
    yield from _verify_tail(contents)
    runs = contents.runs
    if runs.base_index > snapshot_index:
        detail = f"the log begins after entry {runs.base_index}, but no snapshot reaches beyond entry {snapshot_index}"
        yield StorageFinding(BAD, folder, 0, detail)
    if runs.last_index > 0 and (state is None or state.term < runs.last_term):
        detail = f"the log has entries of term {runs.last_term}, but the hard_state file has not recorded that term"
        yield StorageFinding(BAD, folder, 0, detail)
    yield StorageFinding(
        OK, folder, 0, f"entries {runs.base_index + 1} to {runs.last_index}, last term {runs.last_term}"
    )


def _verify_tail(contents: LogContents) -> Iterator[StorageFinding]:
    segment = contents.segments[-1]
    tail = contents.tail
    for path in contents.unfinished:
        yield StorageFinding(NOTE, path, 0, "this segment was being created, and nothing was written to it")
    excess = tail.dirty_end - tail.offset - (GROUP_HEADER_BYTES if tail.marked else 0)
    if excess > 0:
        detail = f"{excess} bytes belong to a write that was never acknowledged, or that is under way"
        yield StorageFinding(NOTE, segment.path, tail.offset, detail)
