"""Lets calls sleep until another attempt can have a different result.

Thousands of calls may wait for the same thing, such as an election or the end of a dead owner's lease. One timer checks
each such *blocker* for all of them. Where this node cannot see what a call waits for, such as an owner that is busy
with the session, the call backs off instead. A change to its session wakes it in either case.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal, NamedTuple

from raftstore.core.proposals import why_unread
from raftstore.host import slots
from raftstore.node.calls.fetch import lease_left_ms
from raftstore.node.requests import polling
from raftstore.node.requests.admission import Admission
from raftstore.ownership import TERMINATED, SessionRecord
from raftstore.ownership.events import FIELDS, Event
from raftstore.ownership.transitions import succession
from raftstore.system.bridge import settle
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.errors import Unavailable

BACK_OFF_MIN_MS = 50  # how long a host's call first sleeps if the node cannot see what it is waiting for
BACK_OFF_MAX_MS = 800  # That time doubles with each attempt, up to this.

_SESSION_AT = FIELDS.index("session_id")


class Blocker(NamedTuple):
    """Something that stops many calls alike."""

    kind: Literal["reads", "writes", "owner", "predecessor"]
    owner: str = ""


_READS = Blocker("reads")
_WRITES = Blocker("writes")
_PREDECESSOR = Blocker("predecessor")


def may_recover(runtime: Admission, refusal: Unavailable | None) -> bool:
    """Return whether this refusal is worth waiting out. A node that is cut off from the majority refuses at once."""
    if refusal is None or refusal.reason not in (Reason.NO_QUORUM, Reason.LEASE_LOST):
        return False
    core = runtime.core
    return not (core.is_cut_off() or core.is_witness or core.is_stopping)


class Backoff:
    """The sleeping calls of one node. Only the node's event loop uses it."""

    def __init__(self, runtime: Admission) -> None:
        self._runtime = runtime
        self._blocked: dict[Blocker, OrderedDict[asyncio.Future[None], None]] = {}
        self._by_session: dict[str, dict[asyncio.Future[None], SessionRecord | None]] = {}  # with what each has seen
        self._next_check: asyncio.Handle | None = None

    def blocker_of_read(self) -> Blocker | None:
        """Return what currently stops all reads, if anything."""
        return _READS if self._blocks(_READS) else None

    def blocker_of(self, record: SessionRecord | None) -> Blocker | None:
        """Return what currently stops all calls that would bind a session like this one, if anything."""
        if self._blocks(_WRITES):
            return _WRITES
        if record is None or record.state == TERMINATED:
            return None
        runtime = self._runtime
        if record.owner != runtime.node_id:
            blocker = Blocker("owner", record.owner)
            return blocker if self._blocks(blocker) else None
        own = runtime.machine.nodes.get(runtime.node_id)
        is_fenced = own is not None and succession(own, record, runtime.core.cluster_clock.now_ms()) is not None
        return _PREDECESSOR if is_fenced else None

    def _blocks(self, blocker: Blocker) -> bool:
        runtime = self._runtime
        core = runtime.core
        if blocker is _READS:
            return may_recover(runtime, why_unread(core))
        if blocker is _WRITES:
            return may_recover(runtime, core.why_not_taken())
        if core.is_stopping or core.is_cut_off():
            return False
        if blocker is _PREDECESSOR:  # This node's previous process may still be acting.
            own = runtime.machine.nodes.get(runtime.node_id)
            return own is not None and core.cluster_clock.now_ms() < own.fence_until_ms
        return lease_left_ms(runtime, blocker.owner) > 0 and not core.exchange.can_ask_hand_over(blocker.owner)

    async def sleep(self, session_id: str, blocker: Blocker | None, attempts: int, left_ms: int) -> None:
        """Sleep until the blocker is gone, or back off without one. It ends early if the session changes."""
        loop = asyncio.get_running_loop()
        woken: asyncio.Future[None] = loop.create_future()
        if blocker is None or not self._blocks(blocker):  # One that is gone would wake the call at once, every time.
            left_ms = min(left_ms, BACK_OFF_MIN_MS * 2 ** min(attempts, 16), BACK_OFF_MAX_MS)
        else:
            self._blocked.setdefault(blocker, OrderedDict())[woken] = None
            self._next_check = self._next_check or loop.call_later(polling.POLL_S, self._check)
        of_session = self._by_session.setdefault(session_id, {})
        of_session[woken] = self._runtime.machine.sessions.get(session_id)
        timer = loop.call_later(left_ms / 1_000, settle, woken, None)
        try:
            await woken
        finally:
            timer.cancel()
            if blocker in self._blocked:
                self._blocked[blocker].pop(woken, None)
            del of_session[woken]
            if not of_session:
                del self._by_session[session_id]

    def note(self, events: Iterable[Event]) -> None:
        """Wake the calls whose sessions an applied entry has changed."""
        if not self._by_session:
            return
        for event in events:
            session_id = event[_SESSION_AT]
            for woken, seen in self._by_session.get(session_id, {}).items():
                if self._runtime.machine.sessions.get(session_id) != seen:
                    settle(woken, None)

    def _check(self) -> None:
        """Wake one slice of the calls whose blocker is gone."""
        loop = asyncio.get_running_loop()
        has_woken = False
        for blocker, line in list(self._blocked.items()):
            if line and not self._blocks(blocker):
                has_woken = True
                for _ in range(min(len(line), slots.CALL_WAKES_MAX)):
                    settle(line.popitem(last=False)[0], None)
            if not line:
                del self._blocked[blocker]
        self._next_check = loop.call_later(0 if has_woken else polling.POLL_S, self._check) if self._blocked else None
