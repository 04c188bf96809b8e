"""Finds the sessions of one owner, and processes many of them without blocking callers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from itertools import islice
from typing import TYPE_CHECKING, TypeVar

from raftstore.store.ownership import TERMINATED, SessionRecord
from raftstore.types import SessionState

if TYPE_CHECKING:
    from raftstore.store.node.runtime import Runtime

SESSIONS_AT_ONCE = 1_024  # how many sessions one procedure handles concurrently, leaving room for callers
SCAN_BATCH = 512  # how many sessions are scanned before yielding to callers' operations
MOVABLE = (SessionState.ATTACHED, SessionState.RECOVERING)

T = TypeVar("T")


def living(node: Runtime, session_id: str, owner: str) -> SessionRecord | None:
    """Return the session if it belongs to that owner and has not ended."""
    record = node.machine.sessions.get(session_id)
    return record if record is not None and record.owner == owner and record.state != TERMINATED else None


def usable(node: Runtime, session_id: str) -> SessionRecord | None:
    """Return the session if it belongs to this node and has neither ended nor been frozen."""
    record = living(node, session_id, node.node_id)
    return record if record is not None and record.state in MOVABLE else None


async def living_sessions(node: Runtime, owner: str) -> AsyncIterator[SessionRecord]:
    """Iterate over all sessions of that owner that have not ended.

    There may be millions, so this regularly yields to callers' operations.
    """
    sessions = node.machine.sessions
    may_match = sessions.may_match(owner, None)
    frozen = sessions.freeze()  # This view does not change while we read it. A copy would take too long.
    try:
        ids = iter(frozen)
        while some := list(islice(ids, SCAN_BATCH)):
            for session_id in filter(may_match, some):
                record = living(node, session_id, owner)
                if record is not None:
                    yield record
            await asyncio.sleep(0)
    finally:
        frozen.release()


async def for_each(sessions: Collection[T], work: Callable[[T], Awaitable[bool]], at_once: int | None = None) -> bool:
    """Run `work` on each session or batch, with up to `at_once` (default SESSIONS_AT_ONCE) running concurrently.

    That many tasks share the sessions. A task stops when its work returns False, and this function then returns False
    too. That avoids trying every session when none can currently be processed.
    """
    queue = iter(sessions)

    async def worker() -> bool:
        for session_id in queue:
            if not await work(session_id):
                return False
        return True

    return all(await asyncio.gather(*(worker() for _ in range(min(at_once or SESSIONS_AT_ONCE, len(sessions))))))
