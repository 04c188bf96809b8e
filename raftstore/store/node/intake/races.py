"""Lets exactly one of several nodes win when they reconnect one session at the same time.

"Never two owners" does not depend on this. Without it the calls would succeed one after the other, and the client could
keep the path that has lost. A call loses if another node's reconnect binds the session after the call's first read.

**The caller** sees that in the applied events, and refuses.

**The winner's node** may get a request for a hand-over that was already under way. That request says which spent proofs
its sender saw, so the winner refuses it, however late it comes. The caller then reads again, and sees its rival.

**After an owner's death** the newest call should win, so older ones start a little later (`../host/binders.py`).
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakValueDictionary

from raftstore.protocol import ops
from raftstore.store.ownership.events import EVENT_CODES, FIELDS, Event

_KIND_AT, _SESSION_AT, _NODE_AT, _OP_AT = map(FIELDS.index, ("event", "session_id", "node", "op"))
_REATTACHED = EVENT_CODES["Reattached"]


@dataclass
class Rivals:
    """What has happened to a session while it was being watched."""

    reconnects: int = 0  # by other nodes


class Races:
    """Only the node's event loop uses it."""

    def __init__(self, node_id: str) -> None:
        self._node_id = node_id
        self._watched: WeakValueDictionary[str, Rivals] = WeakValueDictionary()

    def watch(self, session_id: str) -> Rivals:
        """Count the other nodes' reconnects of this session for as long as the caller keeps the result."""
        return self._watched.setdefault(session_id, Rivals())

    def note(self, events: Iterable[Event]) -> None:
        """Process the events of an applied entry."""
        for event in events:
            if event[_OP_AT] == ops.reconnect.number and event[_KIND_AT] == _REATTACHED:
                self._note_reconnect(event[_SESSION_AT], event[_NODE_AT])

    def _note_reconnect(self, session_id: str, node_id: str) -> None:
        if node_id != self._node_id and (rivals := self._watched.get(session_id)) is not None:
            rivals.reconnects += 1
