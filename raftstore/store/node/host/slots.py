"""Bounds the host's calls that a node works on at once, so that its lease and its workers' deadlines come first.

After a node's death, all its clients reconnect together. Each call's steps cost CPU time, and those that become ready
together run in one iteration of the node's loop. With a bounded number of slots, that iteration is bounded too.

A call holds its slot while it reads or commits. It gives the slot back while it waits for anything that can take long:
a lease, a release, or its session's turn. One slow client therefore delays no other.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from raftstore.errors import Unavailable
from raftstore.store.node.bridge import settle
from raftstore.types import Reason

CALL_SLOTS_MAX = 256  # How many logins, reconnects and reads of its hosts a node runs at once. The others are queued.
# A call stops waiting for a slot this long before its timeout, or after three quarters of a short one. With less time,
# it could disconnect a client and then fail.
SLOT_RESERVE_MS = 1_000


class Slots:
    """The slots of one node. Only the node's event loop uses it."""

    def __init__(self) -> None:
        self._taken = 0
        # Each future gets True with a slot, or False when its time is up.
        self._resuming: deque[asyncio.Future[bool]] = deque()
        self._starting: deque[asyncio.Future[bool]] = deque()

    async def take(self, within_ms: int, *, is_resuming: bool) -> bool:
        """Return whether the caller has got a slot in time. Calls that are halfway through go first."""
        if self._taken < CALL_SLOTS_MAX:
            self._taken += 1
            return True
        loop = asyncio.get_running_loop()
        granted: asyncio.Future[bool] = loop.create_future()
        line = self._resuming if is_resuming else self._starting
        while line and line[0].done():
            line.popleft()
        line.append(granted)
        timer = loop.call_later(within_ms / 1_000, settle, granted, False)
        try:
            return await granted
        except asyncio.CancelledError:
            if granted.done() and not granted.cancelled() and granted.result():
                self.give_back()
            raise
        finally:
            timer.cancel()

    def give_back(self) -> None:
        """Pass a slot on to the next call in line."""
        for line in (self._resuming, self._starting):
            while line:
                if not (granted := line.popleft()).done():
                    granted.set_result(True)
                    return
        self._taken -= 1


class Slot:
    """One call's claim to a slot."""

    __slots__ = ("_is_held", "_slots")

    def __init__(self, slots: Slots) -> None:
        self._slots = slots
        self._is_held = False

    async def take(self, left_ms: int) -> None:
        """Wait for a slot. Raises Unavailable if too little of the call's time would be left."""
        self._is_held = await self._slots.take(left_ms - min(left_ms // 4, SLOT_RESERVE_MS), is_resuming=False)
        if not self._is_held:
            raise Unavailable(Reason.OVERLOADED, "too many calls are queued at this node; let the client back off")

    def give_back(self) -> None:
        """Give the slot back, if the call has one."""
        if self._is_held:
            self._is_held = False
            self._slots.give_back()

    @asynccontextmanager
    async def lent(self, left_ms: Callable[[], int]) -> AsyncIterator[None]:
        """Do without the slot for the duration of the block. An attempt that fails does not get it back."""
        was_held = self._is_held
        self.give_back()
        yield
        if was_held:
            self._is_held = await self._slots.take(left_ms(), is_resuming=True)
