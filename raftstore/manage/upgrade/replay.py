"""Applies a format 1 log on top of its snapshot, and proves that this has the same effect as it originally had.

The current machine decides about sessions as the old one did, so it applies the entries after a small translation:

- `failover` gets its last field, which says that it was not automatic.
- `create_mapped` of a sticky node becomes `create`.
- `configure` and the operations on the mapping changed no session. The audit files say whether they succeeded.
- An operation that moved a sticky session has no successor, and the conversion refuses it.

The audit files record what the old machine did with each entry. The events and the chain head after each entry must be
the same here. After a crash, the files lack the last entries. Those are accepted only if their translation is
unambiguous, and their events are written in the old layout, so that the chain continues as it would have.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import msgpack

from raftstore.audit.layouts import DATA_FORMAT_1
from raftstore.audit.lines import GAP_EVENT, Line, Stretch
from raftstore.audit.read import read_events
from raftstore.errors import StorageError
from raftstore.manage.upgrade.old_directory import OldDirectory
from raftstore.manage.upgrade.old_state import OldState, load_state
from raftstore.ownership.batches import BATCH_FORMAT, decode_batch
from raftstore.ownership.events import Event, chain_next, pack_events
from raftstore.ownership.records import Op
from raftstore.protocol import ops
from raftstore.protocol.ops import FIELDS_AT, NUMBER_AT, SEQ_AT, SESSION_ID_AT
from raftstore.raft.journal import REGULAR
from raftstore.system.disk import Disk

CONFIGURE = 1
ADOPT = 30
CONFIRM = 31
SETTLE = 32
CLOSE = 33
CREATE_MAPPED = 40
ADMIT = 41
FORGET = 42
RECLAIM = 43
WITHOUT_SESSION = (CONFIGURE, ADOPT, CONFIRM, SETTLE, CLOSE)
STICKY_MOVES = (ops.freeze.number, ops.transfer.number, ADMIT, FORGET, RECLAIM)

_OP_AT = DATA_FORMAT_1.fields.index("op")
_SNAPSHOT_FIRST = (
    "Nothing was changed. Set snapshot_every_entries = 100 under [storage], let the old release run until it has "
    "written a new file to the directory snapshots, stop it gracefully, and run `raftstore upgrade` again."
)


class InexactError(StorageError):
    """The conversion cannot prove that it would produce the state that the old release has in this directory."""


class Replayed(NamedTuple):
    """The state at the end of a log, and the events of the entries that the audit files may lack."""

    state: OldState
    unaudited: list[Stretch]
    is_behind_audit: bool  # whether the audit files have events beyond the end of this log


def replay(disk: Disk, old: OldDirectory) -> Replayed:
    """Return the state that the old release would have after applying its whole log. Raises InexactError."""
    state = load_state(old.snapshot, old.snapshot_chunks(disk))
    machine = state.machine
    audit_dir = old.node.audit_dir
    lines = read_events(audit_dir, machine.event_seq, ops.NUMBER_MAX, disk) if disk.exists(str(audit_dir)) else iter(())
    audited = _Audited(lines)
    unaudited = []
    for payload, index, term in old.entries:
        if not payload.startswith(REGULAR):
            continue
        first = machine.event_seq + 1
        head = machine.head
        audit_lines = audited.lines_of(index, first)
        try:
            events = _Entry(state, index, term, audit_lines).apply(payload[len(REGULAR) :])
            machine.head = chain_next(head, index, pack_events(events)) if events else head
            _compare(events, machine.head, audit_lines)
        except InexactError as problem:
            raise InexactError(f"{old.node.data_dir}: entry {index} of the log {problem}. {_SNAPSHOT_FIRST}") from None
        if audit_lines is None and events:
            unaudited.append(Stretch(first, machine.event_seq, index, machine.head, events))
    return Replayed(state, unaudited, audited.reaches(machine.event_seq + 1))


def _compare(events: list[Event], head: bytes, audit_lines: list[Line] | None) -> None:
    if audit_lines is None:
        return
    if events != [DATA_FORMAT_1.event_of(line) for line in audit_lines]:
        raise InexactError("has a different effect now than the audit files record")
    if audit_lines and audit_lines[-1]["head"] != head.hex():
        raise InexactError("leads to a different chain head than the audit files record")


class _Audited:
    """The lines of the audit files, batch by batch."""

    def __init__(self, lines: Iterator[Line]) -> None:
        self._lines = lines
        self._next = next(lines, None)

    def reaches(self, number: int) -> bool:
        """Advance to the event with this number, and return whether the files extend that far."""
        while self._next is not None and self._next["number"] < number:
            self._next = next(self._lines, None)
        return self._next is not None

    def lines_of(self, index: int, first: int) -> list[Line] | None:
        """Return the events of the entry `index`, starting at number `first`, or None if the files lack them."""
        if not self.reaches(first):
            return None
        found: list[Line] = []
        while (line := self._next) is not None and line["event"] != GAP_EVENT and line["number"] == first + len(found):
            if line["index"] > index:
                return found  # The entry had no events.
            found.append(line)
            self._next = next(self._lines, None)
            if "head" in line:
                return found
        return None


class _Entry:
    """Applies one entry. `audit_lines` are its events in the audit files, if they have them."""

    def __init__(self, state: OldState, index: int, term: int, audit_lines: list[Line] | None) -> None:
        self._state = state
        self._machine = state.machine
        self._index = index
        self._term = term
        self._audit_lines = audit_lines
        self._events: list[Event] = []

    def apply(self, data: bytes) -> list[Event]:
        """Change the state, and return the events in the old layout. The caller sets the chain head."""
        batch = decode_batch(data)
        if batch is None:
            raise InexactError("cannot be read")
        stamp_ms, wall_ms, jump_ms, groups = batch
        # Each operation must see the effects of earlier ones, including those that the current machine does not know.
        # So the machine gets the entry in pieces, all with the same index and time.
        self._apply_piece([stamp_ms, wall_ms, jump_ms, []])
        for node_id, incarnation, low_seq, group in groups:
            sender = [node_id, incarnation, low_seq]
            translated: list[Op] = []
            for op in group:
                if not (type(op) is list and len(op) >= FIELDS_AT and type(op[NUMBER_AT]) is int):
                    raise InexactError("holds an operation that cannot be read")
                if op[NUMBER_AT] in WITHOUT_SESSION:
                    self._apply_piece([stamp_ms, wall_ms, None, [[*sender, translated]]])
                    translated = []
                    self._follow_audit(node_id, incarnation, op)
                else:
                    translated.append(self._translate(op, len(translated)))
            self._apply_piece([stamp_ms, wall_ms, None, [[*sender, translated]]])
        return self._events

    def _apply_piece(self, batch: list[Any]) -> None:
        self._machine.index = self._index - 1
        step = self._machine.apply(self._index, self._term, msgpack.packb([BATCH_FORMAT, *batch]))
        if self._machine.clock_ms < batch[0]:
            raise InexactError("has a time that the current machine rejects")
        for event in step.events:
            fields = list(event[: len(DATA_FORMAT_1.fields)])
            if self._state.mapping_epoch and fields[_OP_AT] == ops.create.number:
                fields[_OP_AT] = CREATE_MAPPED
            self._events.append(tuple(fields))

    def _translate(self, op: Op, waiting: int) -> Op:
        """Return the current form of an operation. `waiting` earlier operations have not been applied yet."""
        state = self._state
        if state.mapping_epoch and op[NUMBER_AT] in STICKY_MOVES:
            raise InexactError("moves a sticky session, which this release cannot do")
        if op[NUMBER_AT] == ops.failover.number:
            return [*op, False]
        if op[NUMBER_AT] in (ops.create.number, CREATE_MAPPED):
            at_epoch = op[-1] if op[NUMBER_AT] == CREATE_MAPPED else 0
            if at_epoch != state.mapping_epoch or op[SESSION_ID_AT] in state.departed:
                raise InexactError("creates a sticky session while the mapping changes")
            # The old machine also counted departed sessions, and checked its refusals in a different order.
            sessions = len(self._machine.sessions) + len(state.departed) + waiting
            if sessions >= int(self._machine.params["sessions_max"]) and self._audit_lines is None:
                raise InexactError("creates a session at the limit sessions_max, and the audit files lack the entry")
            return [ops.create.number, *(op[1:-1] if op[NUMBER_AT] == CREATE_MAPPED else op[1:])]
        return op

    def _follow_audit(self, node_id: str, incarnation: int, op: Op) -> None:
        """Give an operation that changes no session the event and the effect that it has in the audit files."""
        if self._audit_lines is None:
            raise InexactError("changes the settings or the mapping, and the audit files lack the entry")
        if len(self._events) >= len(self._audit_lines):
            return
        line = self._audit_lines[len(self._events)]
        event = DATA_FORMAT_1.event_of(line)
        if event is None or (line["node"], line["incarnation"], line["seq"]) != (
            node_id,
            f"{incarnation:016x}",
            op[SEQ_AT],
        ):
            return  # The operation was a duplicate, which has no event and no effect.
        self._events.append(event)
        self._machine.event_seq += 1
        if line["event"] == "Configured":
            self._machine.params.update(op[FIELDS_AT])
        elif line["event"] == "MappingAdopted":
            epoch, nodes = op[FIELDS_AT : FIELDS_AT + 2]
            self._state.adopt(epoch, nodes)
        elif line["event"] == "MappingSettled":
            self._state.is_settled = True
