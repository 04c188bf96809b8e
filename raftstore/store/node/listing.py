"""Sessions and audit events for those who read many of them, in slices that do not hold up the node's event loop.

Another thread would not help. While it computes, it holds Python's interpreter lock, and the loop waits for the lock
each time that it comes back from the operating system. So all work is done on the node's loop, one slice in each turn
of the loop (`Turns`).

Sessions are listed in the order of their ids. The ids are put in order when somebody first lists, and again after a
snapshot was installed or when nobody has listed for long. Audit events come from memory while they are recent, and
otherwise from the audit files.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from itertools import islice

from raftstore.errors import InvalidArgument, Unavailable
from raftstore.ops import Choice
from raftstore.store.audit.lines import Line
from raftstore.store.audit.trail import AuditTrail
from raftstore.store.core.replica import Replica
from raftstore.store.ownership import StateMachine, to_session
from raftstore.store.ownership.events import event_as_dict
from raftstore.store.ownership.sessions import IdOrder, Sessions
from raftstore.store.ownership.sweep import as_swept
from raftstore.system.threads import DaemonExecutor
from raftstore.types import Reason, Session, SessionState

LIST_LIMIT_MAX = 1_000  # sessions in one page
LISTINGS_MAX = 32  # how many callers may list sessions at the same time. The next one is refused with OVERLOADED.
IDS_AT_ONCE = 512  # how many ids one slice looks at, or sorts
RECORDS_AT_ONCE = 128  # how many sessions one slice reads, or adds to the order. Each takes several times as long.

EVENTS_AT_ONCE_MAX = 512

STATE = Choice("state", tuple(SessionState.__members__), optional=True)


class Turns:
    """Lets many callers share the event loop. In each turn of the loop one of them does one slice of its work."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def next(self) -> None:
        """Return when the caller may do its next slice. Callers take turns in the order in which they ask."""
        async with self._lock:
            await asyncio.sleep(0)


class Listings:
    """Lists the sessions of a machine. Only the node's event loop uses it."""

    def __init__(self, machine: Callable[[], StateMachine]) -> None:
        self._machine = machine
        self._turns = Turns()
        self._under_way = 0
        self._ordering = asyncio.Lock()  # one caller puts the ids in order for all

    async def page(
        self, owner: str | None, state: SessionState | str | None, limit: int, after: str | None
    ) -> list[Session]:
        """Return the first `limit` sessions after the id `after` that have this owner and state, ordered by id.

        A page with fewer sessions is the last one. If you ask for page after page, each time with the last id of the
        page before, you get every session that exists all the while exactly once. A session that is created or removed
        in the meantime may be missing. Each session is shown as it is when its turn comes, so two sessions of one page
        may be of different moments.
        """
        if type(limit) is not int or not 1 <= limit <= LIST_LIMIT_MAX:
            raise InvalidArgument("limit", f"must be an integer from 1 to {LIST_LIMIT_MAX}")
        wanted = state_of(state)
        if self._under_way >= LISTINGS_MAX:
            problem = f"{LISTINGS_MAX} listings of sessions are under way at this node, so try again later"
            raise Unavailable(Reason.OVERLOADED, problem)
        self._under_way += 1
        try:
            return await self._page(owner, wanted, limit, after or "")
        finally:
            self._under_way -= 1

    async def _page(self, owner: str | None, state: SessionState | None, limit: int, after: str) -> list[Session]:
        machine = self._machine()  # The page stays with this one, even if a snapshot replaces it.
        sessions = machine.sessions
        async with self._ordering:
            order = await self._order_of(sessions)
        may_match = sessions.may_match(owner, state)
        found: list[Session] = []
        while len(found) < limit:
            await self._turns.next()
            ids = tuple(islice(order.beyond(after), IDS_AT_ONCE))
            if not ids:
                break
            enough = min(limit, len(found) + RECORDS_AT_ONCE)
            for after in ids:  # `after` keeps the last id, and the next slice goes on from there.
                record = sessions.get(after) if may_match(after) else None
                if record is None:
                    continue
                if record.policy == "terminate":  # No other session ends with its owner.
                    record = as_swept(machine, record)
                if owner in (None, record.owner) and state in (None, record.state):
                    found.append(to_session(record))
                    if len(found) == enough:
                        break
        return found

    async def _order_of(self, sessions: Sessions) -> IdOrder:
        """Return the order of the ids, with every session in it that exists now."""
        order = sessions.order
        if order is None or not order.is_complete:
            return await self._sort(sessions)
        count = len(order.changed)
        for begin in range(0, count, RECORDS_AT_ONCE):
            await self._turns.next()
            for session_id in order.changed[begin : min(begin + RECORDS_AT_ONCE, count)]:
                order.put_in_place(session_id, session_id in sessions)
        del order.changed[:count]
        return order

    async def _sort(self, sessions: Sessions) -> IdOrder:
        """Sort short runs of ids, and then merge them.

        To sort a million ids at once would take a second, and nothing could interrupt it.
        """
        order = sessions.order = IdOrder()  # From now on `sessions` tells it of each session that comes or goes.
        runs: list[tuple[str, ...]] = []
        frozen = sessions.freeze()
        try:
            ids = iter(frozen)
            while run := tuple(sorted(islice(ids, IDS_AT_ONCE))):
                runs.append(run)
                await self._turns.next()
        finally:
            frozen.release()
        merged = heapq.merge(*runs)
        pages: list[tuple[str, ...]] = []
        while some := tuple(islice(merged, IDS_AT_ONCE)):
            pages += [some[begin : begin + RECORDS_AT_ONCE] for begin in range(0, len(some), RECORDS_AT_ONCE)]
            await self._turns.next()
        order.fill(pages)
        return order


def state_of(state: SessionState | str | None) -> SessionState | None:
    """Return the state that somebody has named. Raises InvalidArgument if there is no such state."""
    name = state.name if isinstance(state, SessionState) else state
    STATE.validate(name)
    return None if name is None else SessionState[name]


class EventStream:
    """Wakes those who wait for new audit events. Only the node's event loop uses it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._arrived = asyncio.Event()
        self._turns = Turns()
        self._reader = DaemonExecutor("raftstore-events")  # If the disk hangs, other work must still find a thread.
        self._waits: set[asyncio.Timeout] = set()  # one for each reader, by which `close` interrupts it

    def close(self) -> None:
        """Let all who wait raise Unavailable, because the node has stopped."""
        for wait in self._waits:
            wait.reschedule(self._loop.time())
        self._reader.shutdown()

    def wake(self) -> None:
        """Tell all who wait that there may be new events."""
        self._arrived.set()

    async def next(self, after: int, replica: Replica, audit: AuditTrail) -> list[Line]:
        """Return events with numbers above `after`, up to EVENTS_AT_ONCE_MAX. Waits until there is one.

        Events that memory no longer holds come from the audit files, once they are on disk there. If events are missing
        in the files, one event called "AuditGap" stands for them.
        """
        try:
            async with asyncio.timeout(None) as wait:
                self._waits.add(wait)
                return await self._next(after, replica, audit)
        except TimeoutError:
            raise Unavailable(Reason.NODE_STOPPING, "the node has stopped, so there are no more events") from None
        finally:
            self._waits.discard(wait)

    async def _next(self, after: int, replica: Replica, audit: AuditTrail) -> list[Line]:
        while True:
            await self._turns.next()
            recent = replica.recent_events.after(after, EVENTS_AT_ONCE_MAX)
            if recent is not None:
                found = [event_as_dict(event) for event in recent]
            elif max(replica.machine.event_seq, audit.durable_number) > after:
                found = await self._loop.run_in_executor(
                    self._reader, lambda: list(islice(audit.read(after), EVENTS_AT_ONCE_MAX))
                )
            else:
                found = []
            if found:
                return found
            self._arrived.clear()
            try:
                async with asyncio.timeout(1.0):  # `wait_for` would lose a cancellation that comes with the event.
                    await self._arrived.wait()
            except TimeoutError:
                continue  # The files may have the events by now.
