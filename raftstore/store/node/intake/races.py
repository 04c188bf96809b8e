"""Lets exactly one of several nodes win when they reconnect one session at the same time.

"Never two owners" does not depend on this. Without it the calls would succeed one after the other, and the client could
keep the path that has lost. A call loses if another node's reconnect binds the session after the call's first read.

**The caller** sees that in the applied events, and refuses. But its request for a hand-over may already be under way,
and names no version. With counters it names the next counter instead, which the winner has then spent.

**The winner's node** cannot tell from a token whether a request is older than its own binding. For a short time it
therefore asks each caller to read the session again, once. The caller then either sees its rival, or began after it.
Two calls at one node can look alike to the winner, so a call also reads again after another one's request.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from weakref import WeakValueDictionary

from raftstore.protocol import ops
from raftstore.store.ownership.events import EVENT_CODES, FIELDS, Event
from raftstore.system.clock import Clock

RACE_WINDOW_MS = 1_000  # For this long after a reconnect, a request with a token may be that of a race's loser.
RACE_CALLERS_MAX = 64  # How many calls a winner remembers having told. Any further ones wait for the window to pass.

_KIND_AT, _SESSION_AT, _NODE_AT, _OP_AT = map(FIELDS.index, ("event", "session_id", "node", "op"))
_REATTACHED = EVENT_CODES["Reattached"]


@dataclass
class Rivals:
    """What has happened to a session while it was being watched."""

    reconnects: int = 0  # by other nodes
    requests: int = 0  # for a hand-over, by this node's reconnects


class Races:
    """Only the node's event loop uses it."""

    def __init__(self, node_id: str, clock: Clock) -> None:
        self._node_id = node_id
        self._clock = clock
        self._watched: WeakValueDictionary[str, Rivals] = WeakValueDictionary()
        # This node's recent reconnects, oldest first: when each window ends, and the calls that were told.
        self._won: OrderedDict[str, tuple[int, list[object]]] = OrderedDict()

    def watch(self, session_id: str) -> Rivals:
        """Count the other nodes' reconnects of this session for as long as the caller keeps the result."""
        return self._watched.setdefault(session_id, Rivals())

    def note(self, events: Iterable[Event]) -> None:
        """Process the events of an applied entry."""
        for event in events:
            if event[_OP_AT] == ops.reconnect.number and event[_KIND_AT] == _REATTACHED:
                self._note_reconnect(event[_SESSION_AT], event[_NODE_AT])

    def _note_reconnect(self, session_id: str, node_id: str) -> None:
        if node_id != self._node_id:
            if (rivals := self._watched.get(session_id)) is not None:
                rivals.reconnects += 1
            return
        now_ns = self._clock.now_ns()
        self._won[session_id] = (now_ns + RACE_WINDOW_MS * 1_000_000, [])
        self._won.move_to_end(session_id)
        while next(iter(self._won.values()))[0] <= now_ns:
            self._won.popitem(last=False)

    def must_read_again(self, session_id: str, call: object) -> bool:
        """Return whether this call may not have seen the session's last reconnect. If so, tell it to read again."""
        until_ns, losers = self._won.get(session_id, (0, []))
        if self._clock.now_ns() >= until_ns or call in losers:
            return False
        if len(losers) < RACE_CALLERS_MAX:
            losers.append(call)
        return True
