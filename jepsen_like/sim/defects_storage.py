"""Defects in storage: data is wrongly considered durable, or corrupt data is read back."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from jepsen_like.sim.defects import Defect, attribute, patched, several
from raftstore.errors import CorruptionError
from raftstore.store.audit import ending
from raftstore.store.audit.files import AuditFileWriter
from raftstore.store.node.persistence import Persistence
from raftstore.store.ownership import StateMachine
from raftstore.store.storage import wal, wal_reading
from raftstore.store.storage.snapshot import SnapshotDirectory, SnapshotWriter
from raftstore.store.storage.store import Store
from raftstore.store.storage.values import SnapshotInfo
from raftstore.store.storage.wal_format import _RECORD, GROUP_HEADER_BYTES, RECORD_HEADER_BYTES, Record, RecordType


def _no_sync(self: Any) -> None:
    """The log is written but never synced."""
    if not self._pending:
        return
    file, _ = self._active()
    file.datasync, kept = (lambda: None), file.datasync
    try:
        _sync(self)
    finally:
        file.datasync = kept


_sync = wal.Wal.sync


def _torn_records(data: bytes, group: Any) -> Any:
    """Records are accepted without verifying their checksums."""
    found, offset = [], group.offset + GROUP_HEADER_BYTES
    for _ in range(group.records):
        if offset + RECORD_HEADER_BYTES > len(data):
            return None
        length, _, kind, index, term = _RECORD.unpack_from(data, offset)
        start = offset + RECORD_HEADER_BYTES
        found.append(Record(RecordType(kind), index, term, data[start : start + length]))
        offset = start + length
    return found


def _deaf_sync(self: Any) -> None:
    """A failed sync is treated as successful."""
    if not self._pending:
        return
    file, _ = self._active()
    datasync = file.datasync

    def deaf() -> None:
        with suppress(OSError):
            datasync()

    file.datasync = deaf
    try:
        _sync(self)
    finally:
        file.datasync = datasync


def _clears_the_log(original: Any) -> Any:
    """If a snapshot exists, startup clears the whole log, including the entries after the snapshot."""

    def reconcile(self: Any, snapshot: Any, entries: Any) -> Any:
        if snapshot is None:
            return original(self, snapshot, entries)
        self._wal.reset(snapshot.index, snapshot.term)
        return []

    return reconcile


def _unsynced(self: Any) -> None:
    """A snapshot is renamed into place before its contents are on disk."""
    self._unsynced_bytes = 0


def _name_is_enough(original: Any) -> Any:
    """A corrupt snapshot is accepted because its name is valid."""

    def check(self: Any, index: int, term: int, temporary: str | None = None) -> SnapshotInfo:
        try:
            return original(self, index, term, temporary)  # type: ignore[no-any-return]
        except CorruptionError:
            if temporary is not None:
                raise
            return SnapshotInfo(index, term, 1, bytes(32), self.path_of(index, term))

    return check


def _empty_where_damaged(original: Any) -> Any:
    """If a snapshot cannot be read, the node starts with an empty state machine."""

    def restore(self: Any, snapshot: Any) -> StateMachine:
        try:
            return original(self, snapshot)  # type: ignore[no-any-return]
        except CorruptionError:
            return StateMachine()

    return restore


def _never_synced(original: Any) -> Any:
    """Audit events are considered durable as soon as they are written."""

    def append(self: AuditFileWriter, data: bytes, *, is_new: bool) -> None:
        self._file.datasync = lambda: None  # type: ignore[method-assign,union-attr]
        original(self, data, is_new=is_new)

    return append


def _torn_end_kept(original: Any) -> Any:
    """If an audit file ends with a partial line, new lines are appended after it."""

    def last_batch(file: Any, offset: int, layout: Any) -> tuple[int, Any]:
        end, position = original(file, offset, layout)
        return end if position is None else file.seek(0, os.SEEK_END), position

    return last_batch


STORAGE_MUTANTS: dict[str, Defect] = {
    "audit-never-synced": Defect(
        "Audit events are considered durable before their file is synced.",
        "audit",
        attribute(AuditFileWriter, "_append", _never_synced),
    ),
    "audit-goes-on-behind-torn-line": Defect(
        "New lines are appended after a partial line at the end of an audit file.",
        "audit",
        attribute(ending, "_last_batch", _torn_end_kept),
    ),
    "log-never-synced": Defect(
        "The log is written but never fsynced.",
        "audit",
        attribute(wal.Wal, "sync", lambda _: _no_sync),
    ),
    "failed-sync-ignored": Defect(
        "A failed fsync is ignored.",
        "liveness",
        attribute(wal.Wal, "sync", lambda _: _deaf_sync),
    ),
    "torn-tail-accepted": Defect(
        "Partially written records are read without verifying their checksums.",
        "exception",
        lambda: patched(wal_reading, "decode_records", _torn_records),
    ),
    "snapshot-clears-the-log": Defect(
        "Starting from a snapshot clears the log entries after it.",
        "audit",
        attribute(Store, "_reconcile", _clears_the_log),
    ),
    "snapshot-never-synced": Defect(
        "A snapshot is renamed into place before it is on disk.",
        "cannot_start",
        attribute(SnapshotWriter, "_sync", lambda _: _unsynced),
    ),
    "damaged-snapshot-is-empty": Defect(
        "A corrupt snapshot is treated as an empty one.",
        "liveness",
        several(
            attribute(SnapshotDirectory, "check", _name_is_enough),
            attribute(Persistence, "_restore", _empty_where_damaged),
        ),
    ),
}
