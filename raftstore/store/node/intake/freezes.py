"""Notices when the cluster moves a session to this node. `fetch.py` explains what that proves."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from weakref import WeakValueDictionary

from raftstore.protocol import ops
from raftstore.store.ownership.events import EVENT_CODES, FIELDS, Event

_KIND_AT, _SESSION_AT, _TARGET_AT = map(FIELDS.index, ("event", "session_id", "detail"))
_OP_AT, _OWNER_AT, _ASKED_BY_AT = map(FIELDS.index, ("op", "owner", "asked_by"))


def on_behalf_of(node_id: str) -> str:
    """Return whom the audit trail names for a hand-over that this node has requested."""
    return f"node:{node_id}"


@dataclass
class FreezeCount:
    """How many times the cluster has frozen a session for a move to this node while it was being watched."""

    freezes: int = 0
    is_requested: bool = False  # whether this node has asked for the last of them
    on_arrival: Callable[[], object] | None = None  # called when such a move has made this node the owner


class Freezes:
    """Watches the audit events for moves to this node."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._lock = threading.Lock()
        self._watched: WeakValueDictionary[str, FreezeCount] = WeakValueDictionary()

    def watch(self, session_id: str) -> FreezeCount:
        """Count this session's freezes for as long as the caller keeps the result. Any thread may call this."""
        with self._lock:
            return self._watched.setdefault(session_id, FreezeCount())

    def note(self, events: Iterable[Event]) -> None:
        """Process the events of an applied entry."""
        if not self._watched:
            return
        for event in events:
            if event[_KIND_AT] == EVENT_CODES["Frozen"] and event[_TARGET_AT] == self._node_id:
                self._note_freeze(event)
            elif event[_KIND_AT] == EVENT_CODES["OwnerChanged"] and event[_OWNER_AT] == self._node_id:
                self._note_arrival(event)

    def _note_freeze(self, event: Event) -> None:
        if (tally := self._watched.get(event[_SESSION_AT])) is not None:
            tally.freezes += 1
            tally.is_requested = event[_ASKED_BY_AT] == on_behalf_of(self._node_id)

    def _note_arrival(self, event: Event) -> None:
        tally = self._watched.get(event[_SESSION_AT])
        if tally is not None and tally.on_arrival and tally.is_requested and event[_OP_AT] == ops.transfer.number:
            tally.on_arrival()
