"""Finds sessions in this node's replica, and processes many of them without blocking callers."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from itertools import batched

from raftstore.errors import Rejected, Unavailable
from raftstore.node.requests.admission import Admission
from raftstore.ownership import TERMINATED, SessionRecord, to_session
from raftstore.ownership.records import spent_proofs
from raftstore.ownership.sweep import as_swept, ended_with_owner
from raftstore.system.throttle import Throttle
from raftstore.types import Reason, Session, SessionState, with_value

SESSIONS_AT_ONCE = 1_024  # how many sessions one procedure handles concurrently, leaving room for callers
SCAN_BATCH = 512  # how many sessions are scanned before yielding to callers' operations
MOVABLE = (SessionState.ATTACHED, SessionState.RECOVERING)


def living(runtime: Admission, session_id: str, owner: str) -> SessionRecord | None:
    """Return the session if it belongs to that owner and has not ended."""
    record = runtime.machine.sessions.get(session_id)
    return record if record is not None and record.owner == owner and record.state != TERMINATED else None


def usable(runtime: Admission, session_id: str) -> SessionRecord | None:
    """Return the session if it belongs to this node and has neither ended nor been frozen."""
    record = living(runtime, session_id, runtime.node_id)
    return record if record is not None and record.state in MOVABLE else None


async def living_sessions(runtime: Admission, owner: str) -> AsyncIterator[SessionRecord]:
    """Iterate over all sessions of that owner that have not ended.

    There may be millions, so this regularly yields to callers' operations.
    """
    sessions = runtime.machine.sessions
    may_match = sessions.may_match(owner, None)
    frozen = sessions.freeze()  # This view does not change while we read it. A copy would take too long.
    try:
        for some in batched(frozen, SCAN_BATCH, strict=False):
            for session_id in filter(may_match, some):
                record = living(runtime, session_id, owner)
                if record is not None:
                    yield record
            await asyncio.sleep(0)
    finally:
        frozen.release()


async def for_each[T](
    sessions: Collection[T], work: Callable[[T], Awaitable[bool]], at_once: int | None = None
) -> bool:
    """Run `work` on each session or batch, with up to `at_once` (default SESSIONS_AT_ONCE) running concurrently.

    That many tasks share the sessions. A task stops when its work returns False, and this function then returns False
    too. That avoids trying every session when none can currently be processed. Only a few sessions begin in each
    iteration of the event loop, even if many have just finished together.
    """
    queue = iter(sessions)
    throttle = Throttle()

    async def worker() -> bool:
        for session_id in queue:
            await throttle.wait()
            if not await work(session_id):
                return False
        return True

    return all(await asyncio.gather(*(worker() for _ in range(min(at_once or SESSIONS_AT_ONCE, len(sessions))))))


def swept(runtime: Admission, session_id: str) -> SessionRecord | None:
    """Return the session as the next sweep will leave it, or None."""
    machine = runtime.machine
    record = machine.sessions.get(session_id)
    return None if record is None else as_swept(machine, record)


def peek_session(runtime: Admission, session_id: str) -> Session | None:
    """Return the session from any thread, or None if only `read_session` on the node's loop can answer.

    Another thread can see an entry half applied. An owner may look lost then, although the entry gives it a lease.
    """
    machine = runtime.machine
    record = machine.sessions.get(session_id)
    if record is None:
        raise why_missing(runtime, session_id)
    return None if ended_with_owner(machine, record, machine.clock_ms) else _as_read(record)


def read_session(runtime: Admission, session_id: str) -> Session:
    """Return the session from this replica. Call this on the node's loop.

    Raises Rejected (SESSION_NOT_FOUND) if there is none, or Unavailable if this node cannot know that yet.
    """
    record = swept(runtime, session_id)
    if record is None:
        raise why_missing(runtime, session_id)
    return _as_read(record)


async def get_session(runtime: Admission, session_id: str) -> Session:
    """Do the same as a coroutine, which a caller on another loop can run on the node's."""
    return read_session(runtime, session_id)


def _as_read(record: SessionRecord) -> Session:
    """Return the session with what a later `reconnect` needs to recognize a race."""
    return with_value(to_session(record), record.value, spent_proofs(record))


def why_missing(runtime: Admission, session_id: str) -> Rejected | Unavailable:
    """Return the error for a session that this replica does not have."""
    if not runtime.core.replica.is_joined:
        detail = f"{runtime.node_id} has not caught up since it started, so it does not know whether the session exists"
        return Unavailable(Reason.NO_QUORUM, detail)
    return Rejected(Reason.SESSION_NOT_FOUND, session_id=session_id)
