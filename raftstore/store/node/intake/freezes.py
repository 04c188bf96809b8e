"""Notices when the cluster starts to move a session to this node. `fetch.py` explains what that proves."""

from __future__ import annotations

import threading
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakValueDictionary

from raftstore.store.ownership.events import EVENT_CODES, FIELDS, Event

_KIND_AT, _SESSION_AT, _TARGET_AT = (FIELDS.index(name) for name in ("event", "session_id", "detail"))


@dataclass
class FreezeCount:
    """How many times the cluster has frozen a session for a move to this node while it was being watched."""

    freezes: int = 0


class Freezes:
    """Watches the audit events for the start of moves to this node."""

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
            is_for_us = event[_KIND_AT] == EVENT_CODES["Frozen"] and event[_TARGET_AT] == self._node_id
            if is_for_us and (tally := self._watched.get(event[_SESSION_AT])) is not None:
                tally.freezes += 1
