"""Drains a node with the sticky strategy, whose sessions end where they are. It therefore gives no notices."""

import asyncio

from raftstore.core.proposals import Request, Requests
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.node.moves.drain import DrainBase
from raftstore.node.requests.scans import for_each, living_sessions, usable
from raftstore.node.serving.serving_node import ServingNode
from raftstore.ownership.records import SessionRecord
from raftstore.protocol import ops
from raftstore.status import DrainProgress

END_AGAIN_S = 1.0  # how long a sticky node waits before it tries again to end the sessions that are left


class StickyDrain(DrainBase):
    """Drains a sticky node. Its sessions cannot move, so they end when their TTL expires, or at a given time."""

    def __init__(self, runtime: ServingNode) -> None:
        super().__init__(runtime)
        self._has_begun = False  # whether the node has stopped accepting new sessions
        self._last_end_ms = 0  # when the last TTL expires, in cluster time
        self._end_at_ms: int | None = None  # when the node ends the remaining sessions, in cluster time
        self._ending: asyncio.Task[None] | None = None
        self._last_problem: str | None = None

    def progress(self) -> DrainProgress | None:
        """Return how many sessions remain and when the node will be empty at the latest, for the node's status.

        None means that the node is not draining.
        """
        return self._progress() if self._has_begun else None

    def _progress(self) -> DrainProgress:
        machine = self._runtime.machine
        remaining = machine.tally.owned.get(self._runtime.node_id, 0)
        end_ms = self._last_end_ms if self._end_at_ms is None else min(self._last_end_ms, self._end_at_ms)
        return {
            "remaining": remaining,
            "empty_in_ms": max(0, end_ms - machine.clock_ms) if remaining else 0,
            "last_problem": self._last_problem,
        }

    async def run(self, requests: Requests, end_in_ms: int | None, *, force: bool = False) -> DrainProgress:
        """Stop accepting new sessions, and end the existing ones after `end_in_ms` milliseconds.

        With None, they keep their TTL. Returns immediately. It may be called again, and the last call wins. `force` has
        no effect, because no other node gets the sessions.
        """
        async with self._orders:
            return await self._begin(requests, end_in_ms)

    async def undo(self, requests: Requests) -> None:
        """Accept and renew sessions again, and end none of them early."""
        async with self._orders:
            try:
                await self._undrain(requests)
            except OutcomeUnknown:
                self.cancel()  # The undrain may have succeeded, and ending a session is irreversible.
                raise
            self.cancel()
            self._has_begun = self._runtime.is_draining = False
            self._last_problem = None

    async def _begin(self, requests: Requests, end_in_ms: int | None) -> DrainProgress:
        # From here on no renewal is proposed, and earlier ones precede the drain in the log. No session gets more time
        # after the drain, so the longest TTL needs to be looked up only once.
        self._runtime.is_draining = True
        try:
            await self._runtime.execute(requests.make(ops.drain))
        except Rejected, Unavailable:
            self._runtime.is_draining = self._has_begun  # A drain that was refused has no later effect.
            raise
        self._has_begun = True
        self._last_end_ms = 0
        async for record in living_sessions(self._runtime, self._runtime.node_id):
            self._last_end_ms = max(self._last_end_ms, record.expires_at_ms)
        self.cancel()
        if end_in_ms is not None:
            self._end_at_ms = self._runtime.machine.clock_ms + end_in_ms
            self._ending = asyncio.get_running_loop().create_task(self._end_all(end_in_ms))
        return self._progress()

    def cancel(self) -> None:
        """Cancel the scheduled end of the sessions. They keep their TTL."""
        self._end_at_ms = None
        if self._ending is not None:
            self._ending.cancel()

    async def _end_all(self, in_ms: int) -> None:
        await asyncio.sleep(in_ms / 1_000)
        while left := [record.session_id async for record in living_sessions(self._runtime, self._runtime.node_id)]:
            await for_each(left, self._end)
            await asyncio.sleep(END_AGAIN_S)

    async def _end(self, session_id: str) -> bool:
        record = usable(self._runtime, session_id)
        try:
            if record is not None:
                await self._runtime.execute(_end_of(record))
        except RaftstoreError as problem:
            self._last_problem = f"{session_id}: {problem}"
            # If the node is unavailable, the other sessions would fail too. `_end_all` retries them.
            return not isinstance(problem, Unavailable)
        return True


def _end_of(record: SessionRecord) -> Request:
    """Return the request to end a session.

    A node normally stops acting for a session before it proposes to end it, and the application knows, because it made
    the request. Here it did not. The session is therefore not given up first, and the application learns of its end
    through `on_fenced`. Only a sticky node may do this, because no other node could revive the session at that moment.
    """
    request = Request(ops.terminate, (record.session_id, record.state_version, "DRAIN", False))
    request.gives_up = False
    return request
