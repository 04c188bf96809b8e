"""Moves many sessions of a drain with one operation, `move_in_bulk`. It needs protocol level 4.

**Why a session never has two owners.** This adds no way to get a session. The machine applies an ordinary `freeze` and
`transfer` to each one, with its own version check, refusal and audit events. The next owner may act as soon as that is
committed, so this node must have stopped before it proposes the operation:

- A session joins an operation only inside `Releases.give_up` or `Releases.give_up_at_once`. By then it is off the list,
  the application has released it, and its last promise has ended. No clock matters beyond that of the promises.
- It cannot come back while it waits here, because its release still counts as a reason to give it up. If its caller is
  cancelled, that reason ends, and the session is left out.
- `Core.submit` adds a reason for each session, and `Replica` ends those only when the operation is decided. So after an
  unknown outcome nobody acts for the sessions, and a binding that is committed meanwhile is not served.
- A hand-over, a reconnect or a write that comes first in the log changes the version, so the machine refuses this one
  session. One that comes later finds another owner. If the target is lost, the freeze is refused and nothing changes.

A session that stays is served again as after a refused `freeze`, and the drain goes on with it by itself.

No session waits for the release of another one: an operation takes those that are ready in one turn of the event loop.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftstore import ops
from raftstore.store.core.proposals import Answer, Request, Requests

if TYPE_CHECKING:
    from raftstore.store.node.runtime import Runtime

# Each session takes two transitions, and every node's event loop applies a whole entry without a break.
BULK_SESSIONS_MAX = ops.SWEEP_MAX // 2

Candidate = list[str | int]  # a session id and the expected version
_Waiting = tuple[Request, asyncio.Future[Answer]]


class BulkMoves:
    """The operations of one drain. Only the node's event loop uses it."""

    def __init__(self, node: Runtime, requests: Requests) -> None:
        self._node = node
        self._requests = requests
        self._gathering: dict[str, list[_Waiting]] = {}  # for each target, the sessions of its next operation
        self._tasks: set[asyncio.Task[None]] = set()  # The loop itself keeps only weak references to them.

    @property
    def is_possible(self) -> bool:
        """Whether the cluster's protocol level has the operation."""
        return self._node.machine.level >= ops.move_in_bulk.level

    @property
    def sessions_max(self) -> int:
        """How many sessions one operation may name."""
        group_bytes = self._node.core.config.limits.entry_bytes_max // 2
        return min(BULK_SESSIONS_MAX, group_bytes // ops.CANDIDATE_BYTES_MAX)

    async def execute(self, target: str, candidates: list[Candidate]) -> Answer:
        """Move these released sessions to `target`. The answer names none of them, so ask `has_left` afterwards."""
        return await self._node.execute(self._requests.make(ops.move_in_bulk, (candidates, target)))

    async def join(self, freeze: Request) -> Answer:
        """Do the same for the session of this `freeze`, together with all others that are released by now."""
        loop = asyncio.get_running_loop()
        target = freeze.field("to")
        waiting = self._gathering.get(target)
        if waiting is None or len(waiting) >= self.sessions_max:
            waiting = self._gathering[target] = []
            task = loop.create_task(self._execute_gathered(target, waiting))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        answered: asyncio.Future[Answer] = loop.create_future()
        waiting.append((freeze, answered))
        return await answered

    async def _execute_gathered(self, target: str, waiting: list[_Waiting]) -> None:
        if self._gathering.get(target) is waiting:
            del self._gathering[target]
        candidates = [list(freeze.fields[:2]) for freeze, answered in waiting if not answered.cancelled()]
        if not candidates:
            return
        try:
            answer = await self.execute(target, candidates)
        except Exception as problem:  # Each caller raises it.
            for _, answered in waiting:
                if not answered.cancelled():
                    answered.set_exception(problem)
        else:
            for _, answered in waiting:
                if not answered.cancelled():
                    answered.set_result(answer)

    def has_left(self, session_id: str) -> bool:
        """Return whether the session has gone to another node, even if it has ended there since."""
        record = self._node.machine.sessions.get(session_id)
        return record is not None and record.owner != self._node.node_id
