"""Polls for node states that have no event to wait on."""

import asyncio
from collections.abc import Callable

from raftstore.core.core import Core

POLL_S = 0.02  # how often a condition is checked


async def has_answered_all(core: Core, within_ms: int) -> bool:
    """Wait until no operation is pending. Returns False if that takes longer than `within_ms`.

    The caller has made sure that no new operations are accepted.
    """
    return await becomes_true(core, lambda: not len(core.proposals), within_ms)


async def regains_quorum(core: Core, within_ms: int) -> bool:
    """Wait for a leader, if an election may be in progress. Returns whether there is one.

    A stopping node needs a leader to announce that it has left.
    """
    raft = core.raft
    await becomes_true(core, lambda: raft.leader_id is not None or core.is_cut_off(), within_ms)
    return raft.has_quorum


async def becomes_true(core: Core, condition: Callable[[], bool], within_ms: int) -> bool:
    """Wait until the condition holds. Returns False if it does not within `within_ms`, or if the core has stopped."""
    deadline_ns = core.clock.now_ns() + within_ms * 1_000_000
    while not condition():
        if core.stopped is not None or core.clock.now_ns() >= deadline_ns:
            return False
        await asyncio.sleep(POLL_S)
    return True
