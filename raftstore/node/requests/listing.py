"""Bulk reads of sessions and audit events, in slices that do not block the node's event loop.

Another thread would not help: while it computes, it holds the GIL, and the loop must wait for the GIL after every
system call. All work is therefore done on the node's loop, one slice per loop iteration (`Turns`).

Sessions are listed in id order. The ids are sorted on the first listing, and again after a snapshot is installed or
when there has been no listing for a long time. Recent audit events come from memory, and older ones from the audit
files.
"""

import asyncio
import heapq
from collections.abc import Callable
from itertools import batched, islice, takewhile

from raftstore.audit.lines import Line
from raftstore.audit.trail import AuditTrail
from raftstore.core.replica import Replica
from raftstore.errors import Unavailable
from raftstore.ownership import SessionRecord, StateMachine, to_session
from raftstore.ownership.events import event_as_dict
from raftstore.ownership.records import is_lost
from raftstore.ownership.sessions import IdOrder, Sessions
from raftstore.ownership.sweep import as_swept
from raftstore.ownership.transitions import standing
from raftstore.protocol.ops import Choice, Number
from raftstore.protocol.plain import plain
from raftstore.protocol.prefixes import start_of_page
from raftstore.system.threads import DaemonExecutor
from raftstore.types import ListedSession, Reason, Session, SessionState, listed

LIST_LIMIT_MAX = 1_000  # sessions in one page
LISTINGS_MAX = 32  # concurrent session listings; further ones are refused with OVERLOADED
IDS_AT_ONCE = 512  # how many ids one slice scans or sorts
RECORDS_AT_ONCE = 128  # how many sessions one slice reads or inserts into the order, which is several times slower

EVENTS_AT_ONCE_MAX = 512

STATE = Choice("state", tuple(SessionState.__members__), optional=True)


class Turns:
    """Lets many callers share the event loop. In each loop iteration, one of them does one slice of its work."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def next(self) -> None:
        """Return when the caller may do its next slice. Callers take turns in FIFO order."""
        async with self._lock:
            await asyncio.sleep(0)


class Listings:
    """Lists the sessions of a machine. Only the node's event loop uses it."""

    def __init__(self, machine: Callable[[], StateMachine]) -> None:
        self._machine = machine
        self._turns = Turns()
        self._under_way = 0
        self._ordering = asyncio.Lock()  # one caller sorts the ids for everyone

    async def page(
        self,
        owner: str | None,
        state: SessionState | str | None,
        limit: int,
        after: str | None,
        prefix: str | None = None,
    ) -> list[Session]:
        """Return the first `limit` sessions after the id `after` that have this owner, state and prefix, ordered by id.

        A page with fewer sessions is the last one. If you request page after page, passing the last id of the previous
        page, you get every session that exists throughout exactly once. A session that is created or removed in the
        meantime may be missing. Each session is read when the scan reaches it, so a page is not a consistent snapshot.
        """
        Number("limit", 1, LIST_LIMIT_MAX).validate(limit)
        wanted = state_of(state)
        after = start_of_page(after, prefix)
        if self._under_way >= LISTINGS_MAX:
            problem = f"{LISTINGS_MAX} session listings are in progress on this node; try again later"
            raise Unavailable(Reason.OVERLOADED, problem)

        def select(machine: StateMachine, record: SessionRecord) -> Session | None:
            if record.policy == "terminate":  # No other session ends with its owner.
                record = as_swept(machine, record)
            return to_session(record) if owner in (None, record.owner) and wanted in (None, record.state) else None

        self._under_way += 1
        try:
            return await self._scan(select, limit, after or "", prefix or "", owner, wanted)
        finally:
            self._under_way -= 1

    async def living(self, limit: int, after: str | None, prefix: str | None) -> list[ListedSession]:
        """Return a page of the sessions that have not ended. The caller bounds how many such calls run at once."""
        return await self._scan(_if_living, limit, start_of_page(after, prefix) or "", prefix or "")

    async def _scan[T](
        self,
        select: Callable[[StateMachine, SessionRecord], T | None],
        limit: int,
        after: str,
        prefix: str,
        owner: str | None = None,
        state: SessionState | None = None,
    ) -> list[T]:
        """Return the first results of `select`. Most sessions with another `owner` or `state` are not even unpacked."""
        machine = self._machine()  # The page keeps using this one, even if a snapshot replaces it.
        sessions = machine.sessions
        async with self._ordering:
            order = await self._order_of(sessions)
        may_match = sessions.may_match(owner, state)
        found: list[T] = []
        while len(found) < limit:
            await self._turns.next()
            ids = tuple(takewhile(lambda one: one.startswith(prefix), islice(order.beyond(after), IDS_AT_ONCE)))
            if not ids:
                break
            enough = min(limit, len(found) + RECORDS_AT_ONCE)
            for after in ids:  # `after` keeps the last id, and the next slice continues from there.
                record = sessions.get(after) if may_match(after) else None
                if record is not None and (selected := select(machine, record)) is not None:
                    found.append(selected)
                    if len(found) == enough:
                        break
        return found

    async def _order_of(self, sessions: Sessions) -> IdOrder:
        """Return the sorted ids, including every session that currently exists."""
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

        Sorting a million ids in one go would take a second, and could not be interrupted.
        """
        order = sessions.order = IdOrder()  # From now on, `sessions` reports each addition and removal to it.
        runs: list[tuple[str, ...]] = []
        frozen = sessions.freeze()
        try:
            for some in batched(frozen, IDS_AT_ONCE, strict=False):
                runs.append(tuple(sorted(some)))
                await self._turns.next()
        finally:
            frozen.release()
        pages: list[tuple[str, ...]] = []
        for some in batched(heapq.merge(*runs), IDS_AT_ONCE, strict=False):
            pages += batched(some, RECORDS_AT_ONCE, strict=False)
            await self._turns.next()
        order.fill(pages)
        return order


def _if_living(machine: StateMachine, record: SessionRecord) -> ListedSession | None:
    """Judge by the time of the last entry, and not by this node's estimate, so that no later entry disagrees."""
    now_ms = machine.clock_ms
    if standing(machine, record, now_ms):
        return None
    return listed(to_session(record), is_owner_lost=is_lost(machine.nodes.get(record.owner), now_ms))


def state_of(state: SessionState | str | None) -> SessionState | None:
    """Parse a session state. Raises InvalidArgument if there is no such state."""
    name = state.name if isinstance(state, SessionState) else plain(state)
    STATE.validate(name)
    return None if name is None else SessionState[name]


class EventStream:
    """Wakes the readers that are waiting for new audit events. Only the node's event loop uses it."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._arrived = asyncio.Event()
        self._turns = Turns()
        self._reader = DaemonExecutor("raftstore-events")  # If the disk hangs, other work must still find a thread.
        self._waits: set[asyncio.Timeout] = set()  # one per reader, so that `close` can interrupt it

    def close(self) -> None:
        """Make all waiting readers raise Unavailable, because the node has stopped."""
        for wait in self._waits:
            wait.reschedule(self._loop.time())
        self._reader.shutdown()

    def wake(self) -> None:
        """Notify all waiting readers that there may be new events."""
        self._arrived.set()

    async def next(self, after: int, replica: Replica, audit: AuditTrail) -> list[Line]:
        """Return events with numbers above `after`, up to EVENTS_AT_ONCE_MAX. Waits until there is one.

        Events that are no longer in memory come from the audit files, once they have been written there. Events that
        are missing from the files are represented by a single "AuditGap" event.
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
                async with asyncio.timeout(1.0):  # `wait_for` would lose a cancellation that coincides with the event.
                    await self._arrived.wait()
            except TimeoutError:
                continue  # The files may have the events by now.
