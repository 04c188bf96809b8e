"""Defects in storage: data is wrongly considered durable, or corrupt data is read back."""

import os
from typing import Any

from jepsen_like.sim.patching import Defect, attribute, edit, several
from raftstore.audit import ending
from raftstore.audit.files import AuditFileWriter
from raftstore.errors import CorruptionError
from raftstore.node.disk.persistence import Persistence
from raftstore.ownership import StateMachine
from raftstore.storage import wal
from raftstore.storage.snapshot import SnapshotDirectory, SnapshotWriter
from raftstore.storage.store import Store
from raftstore.storage.values import SnapshotInfo
from raftstore.storage.wal_format import decode_records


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
        edit(AuditFileWriter._append, "self._file.datasync()", "pass"),
    ),
    "audit-goes-on-behind-torn-line": Defect(
        "New lines are appended after a partial line at the end of an audit file.",
        "audit",
        attribute(ending, "_last_batch", _torn_end_kept),
    ),
    "log-never-synced": Defect(
        "The log is written but never fsynced.",
        "cannot_start",
        edit(wal.Wal.sync, "file.datasync()", "pass"),
    ),
    "failed-sync-ignored": Defect(
        "A failed fsync is ignored.",
        "liveness",
        edit(wal.Wal.sync, "file.datasync()", "try: file.datasync()\nexcept OSError: pass"),
    ),
    "torn-tail-accepted": Defect(
        "Partially written records are read without verifying their checksums.",
        "liveness",
        edit(decode_records, "if crc != ", "if False and crc != "),
    ),
    "snapshot-clears-the-log": Defect(
        "Starting from a snapshot clears the log entries after it.",
        "audit",
        edit(Store._reconcile, " or wal.runs.holds(index, term)", ""),
    ),
    "snapshot-never-synced": Defect(
        "A snapshot is renamed into place before it is on disk.",
        "cannot_start",
        edit(SnapshotWriter._sync, "self._file.datasync()", "pass"),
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
