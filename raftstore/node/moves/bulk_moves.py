"""Moves many sessions of a drain in one operation, `move_in_bulk`.

**Why a session never has two owners.** This adds no new way to acquire a session. The machine applies an ordinary
`freeze` and `transfer` to each session, with its own version check, rejection and audit events. The next owner may act
as soon as that is committed, so this node must have stopped acting before it proposes the operation:

- A session joins an operation only in the phase PROPOSED (`../serving/departures.py`). By then it is out of the owned
  set, the application has released it, and its last promise has expired. The only clock that matters is the one for
  promises.
- It cannot return to the owned set while it waits here, because its release still counts as a reason to give it up. If
  its caller is cancelled, that reason ends, and the session is left out.
- `Core.submit` adds a reason for each session, and `Replica` removes those only when the operation is decided. After an
  unknown outcome, therefore, no node acts for the sessions, and a binding that is committed in the meantime is not
  served.
- A hand-over, a reconnect or a write that comes earlier in the log changes the version, so the machine rejects that one
  session. One that comes later finds another owner. If the target is lost, the freeze is rejected and nothing changes.

A session that stays is served again, as after a rejected `freeze`, and the drain retries it individually.

No session waits for another one's release: an operation takes those that become ready in one event loop iteration. Only
while the drain begins further releases in each iteration does it gather for a few more. The node is then short of CPU
time, and every operation costs all nodes some.
"""

import asyncio

from raftstore.core.proposals import Answer, Request, Requests
from raftstore.node.requests.admission import Admission
from raftstore.protocol import ops
from raftstore.system.tasks import TaskSet

# Each session takes two transitions, and every node's event loop applies a whole entry without yielding.
BULK_SESSIONS_MAX = ops.SWEEP_MAX // 2
GATHER_ITERATIONS_MAX = 8  # for how many more iterations of the event loop an operation may gather sessions

Candidate = list[str | int]  # a session id and the expected version
_Waiting = tuple[Request, asyncio.Future[Answer]]


class BulkMoves:
    """The operations of one drain. Only the node's event loop uses it."""

    def __init__(self, runtime: Admission, requests: Requests) -> None:
        self._runtime = runtime
        self._requests = requests
        self._gathering: dict[str, list[_Waiting]] = {}  # for each target, the sessions of its next operation
        self._releases_begun = 0
        self._tasks = TaskSet()

    @property
    def sessions_max(self) -> int:
        """The maximum number of sessions in one operation."""
        group_bytes = self._runtime.core.config.limits.entry_bytes_max // 2
        return min(BULK_SESSIONS_MAX, group_bytes // ops.CANDIDATE_BYTES_MAX)

    async def execute(self, target: str, candidates: list[Candidate]) -> Answer:
        """Move these released sessions to `target`. The answer does not list them, so check `has_left` afterwards."""
        return await self._runtime.execute(self._requests.make(ops.move_in_bulk, (candidates, target)))

    def note_release_begun(self) -> None:
        """Record that the drain has begun to release a session, which will probably `join` soon."""
        self._releases_begun += 1

    async def join(self, freeze: Request) -> Answer:
        """Move the session of this `freeze`, batched with all others that have been released by now."""
        loop = asyncio.get_running_loop()
        target = freeze.field("to")
        waiting = self._gathering.get(target)
        if waiting is None or len(waiting) >= self.sessions_max:
            waiting = self._gathering[target] = []
            self._tasks.start(self._execute_gathered(target, waiting, self._releases_begun))
        answered: asyncio.Future[Answer] = loop.create_future()
        waiting.append((freeze, answered))
        return await answered

    async def _gather(self, waiting: list[_Waiting], begun_before: int) -> None:
        """Let more sessions join, until an iteration passes in which no release begins."""
        for _ in range(GATHER_ITERATIONS_MAX):
            if self._releases_begun == begun_before or len(waiting) >= self.sessions_max:
                return
            begun_before = self._releases_begun
            await asyncio.sleep(0)

    async def _execute_gathered(self, target: str, waiting: list[_Waiting], begun_before: int) -> None:
        await self._gather(waiting, begun_before)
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
        record = self._runtime.machine.sessions.get(session_id)
        return record is not None and record.owner != self._runtime.node_id
