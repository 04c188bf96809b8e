"""raftstore embedded, with what the trials need: callers that never give up, takeovers, and the state of the node.

Every caller reattaches a session of its own in a loop, whatever the result. Its counters use constant memory. Times are
nanoseconds of CLOCK_BOOTTIME, which all processes of a machine share.
"""

import asyncio
import contextlib
import uuid
from collections import Counter, deque
from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.histogram import HdrHistogram
from jepsen_like.bench.targets.lease_watch import LeaseWatch
from jepsen_like.bench.targets.raftstore_embedded import BINDING, Embedded
from raftstore import Node
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.system.clock import SystemClock
from raftstore.types import Session

COMMITS_KEPT = 8_192  # how many recent commits keep their start and end times
CREATE_RETRY_S = 0.002  # the pause after a session could not be created
AGAIN_S = 0.002  # the pause after a failover was refused
QUEUES = ("pending_ops", "audit_backlog", "storage_backlog_bytes")


class TirelessCallers:
    """Callers that never stop. Each waits `pace_s` between a response and its next attempt."""

    def __init__(self, node: Node, pace_s: float) -> None:
        self._node = node
        self._pace_s = pace_s
        self._now_ns = SystemClock().now_ns  # the same clock in every process of this machine
        self._sessions: list[Session] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._recent: deque[tuple[int, int]] = deque(maxlen=COMMITS_KEPT)
        self._waiting: list[tuple[int, asyncio.Future[int]]] = []
        self._clear()

    def _clear(self) -> None:
        self._since_ns = self._now_ns()
        self._committed = HdrHistogram()
        self._refused = HdrHistogram()
        self._outcomes: Counter[str] = Counter()

    async def prepare(self, count: int) -> None:
        """Create a session for each of `count` callers."""
        self._sessions = await asyncio.gather(*(self._make() for _ in range(count)))

    def begin(self) -> None:
        """Start the callers."""
        sessions = self._sessions
        count = len(self._sessions)
        # Stagger the callers. Otherwise all of them would call at the same moments.
        delays_s = (self._pace_s * number / count for number in range(count))
        self._tasks = [
            asyncio.create_task(self._caller(session, delay_s))
            for session, delay_s in zip(sessions, delays_s, strict=True)
        ]

    async def end(self) -> None:
        """Stop the callers. Re-raises any caller's error that was not a response from the node."""
        for task in self._tasks:
            task.cancel()
        found = await asyncio.gather(*self._tasks, return_exceptions=True)
        self._tasks = []
        for problem in found:
            if isinstance(problem, Exception):
                raise problem

    def take(self) -> dict[str, Any]:
        """Return the counts since the last call."""
        found = {
            "seconds": (self._now_ns() - self._since_ns) / 1e9,
            "outcomes": dict(self._outcomes),
            "committed": self._committed.as_json(),
            "refused": self._refused.as_json(),
        }
        self._clear()
        return found

    async def first_commit(self, after_ns: int) -> int:
        """Return the commit time of the first operation that began after `after_ns`. Waits for one if necessary."""
        known = next((ended for begun, ended in self._recent if begun > after_ns), None)
        if known is not None:
            return known
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._waiting.append((after_ns, future))
        return await future

    async def _make(self) -> Session:
        while True:
            with contextlib.suppress(Unavailable, OutcomeUnknown):
                return await self._node.create(uuid.uuid4().hex, binding=BINDING)
            await asyncio.sleep(CREATE_RETRY_S)

    async def _caller(self, session: Session, delay_s: float) -> None:
        clock = self._now_ns
        node = self._node
        await asyncio.sleep(delay_s)
        while True:
            begun = clock()
            try:
                session = await node.reattach(
                    session.session_id, expected_version=session.state_version, binding=BINDING
                )
            except Unavailable as refusal:
                self._refused.record((clock() - begun,))
                self._outcomes[str(refusal.reason)] += 1
            except OutcomeUnknown as problem:
                self._outcomes[str(problem.reason)] += 1  # The response to the next attempt shows the version.
            except Rejected as problem:
                self._outcomes[str(problem.reason)] += 1
                session = await self._as_it_stands(problem.session)
            else:
                self._committed_op(begun, clock())
            if self._pace_s:
                await asyncio.sleep(self._pace_s)

    def _committed_op(self, begun: int, ended: int) -> None:
        self._committed.record((ended - begun,))
        self._outcomes["committed"] += 1
        self._recent.append((begun, ended))
        if self._waiting:
            for after_ns, future in [waiting for waiting in self._waiting if begun > waiting[0]]:
                self._waiting.remove((after_ns, future))
                if not future.done():
                    future.set_result(ended)

    async def _as_it_stands(self, session: Session | None) -> Session:
        """Return the session that a refusal showed, or a new one if another node owns it now."""
        if session is not None and session.owner == self._node.node_id:
            return session
        return await self._make()


class Trials(Embedded):
    """Handles the trials' requests. Each method with plain arguments and a JSON result is a request."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        super().__init__(given)
        self._callers: TirelessCallers | None = None
        self._watch: LeaseWatch | None = None
        self._now_ns = SystemClock().now_ns

    async def view(self) -> dict[str, Any]:
        """Return the node's own status."""
        status = self._node.status()
        found = {name: status[name] for name in ("ready", "quorum", "leader", "role", "term")}
        return {**found, "connected": sum(row["connected"] for row in status["peers"])}

    async def queues(self) -> dict[str, Any]:
        """Return the length of each of this node's queues."""
        status = self._node.status()
        found = {name: int(status["counters"][name]) for name in QUEUES}
        found["entries_not_applied"] = status["last_index"] - status["applied_index"]
        found["link_bytes"] = sum(row["queued_bytes"] or 0 for row in status["peers"])
        return found

    async def leases(self) -> dict[str, Any]:
        """Return the minimum remaining lease time in milliseconds, and how many sessions were lost to lease expiry."""
        assert self._watch is not None
        return self._watch.summary()

    async def delays(self) -> dict[str, Any]:
        """Return the latest renewals of this node's lease, and the times in which a part of the node stalled."""
        assert self._watch is not None
        return self._watch.notes()

    # ---- callers
    async def gather(self, callers: int, pace_s: float) -> dict[str, Any]:
        """Create a session for each of this many callers, which then wait for `begin`."""
        self._callers = TirelessCallers(self._node, pace_s)
        await self._callers.prepare(callers)
        return {}

    async def begin(self) -> dict[str, Any]:
        """Start the callers."""
        self._trying().begin()
        self._watch = LeaseWatch(self._node)
        return {}

    async def take(self) -> dict[str, Any]:
        """Return what the callers counted since the last call."""
        return self._trying().take()

    async def first_commit(self, after_ns: int) -> dict[str, Any]:
        """Return the commit time of the first operation that began after `after_ns`."""
        return {"at_ns": await self._trying().first_commit(after_ns)}

    async def end(self) -> dict[str, Any]:
        """Stop the callers."""
        await self._trying().end()
        return {}

    def _trying(self) -> TirelessCallers:
        if self._callers is None:
            raise ValueError("There are no callers yet. Ask for `gather` first.")
        return self._callers

    # ---- sessions that change ownership
    async def own(self, sessions: int) -> dict[str, Any]:
        """Create sessions that this node owns, and return their ids and versions."""
        made = await asyncio.gather(*(self.create(uuid.uuid4().hex) for _ in range(sessions)))
        return {"sessions": [(session.session_id, session.state_version) for session in made]}

    async def take_over(self, session_id: str, version: int, owner: str) -> dict[str, Any]:
        """Retry until the failover is accepted. Returns that time, and the earliest time that the rules allowed."""
        refusals: Counter[str] = Counter()
        while True:
            try:
                await self._node.failover(session_id, expected_version=version, binding=BINDING)
                break
            except (Rejected, Unavailable) as refusal:
                refusals[str(refusal.reason)] += 1
            except OutcomeUnknown as problem:
                refusals[str(problem.reason)] += 1
                if self._node.owned_epoch(session_id) is not None:
                    break
            await asyncio.sleep(AGAIN_S)
        return {"accepted_ns": self._now_ns(), "allowed_ns": self._lapse_ns(owner), "refused": dict(refusals)}

    def _lapse_ns(self, owner: str) -> int:
        """Return when the committed lease of `owner` ends, by this node's estimate of cluster time.

        An older process of that node cannot matter, because its lease ends earlier.
        """
        now_ns = self._now_ns()
        status = self._node.status()
        lease_until_ms = next(row["lease_until_ms"] for row in status["nodes"] if row["node"] == owner)
        return int(now_ns + (lease_until_ms - status["cluster_time_ms"]) * 1_000_000)


def target(given: Mapping[str, Any]) -> Trials:
    return Trials(given)
