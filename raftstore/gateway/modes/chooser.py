"""Collects the input for `choice.py` on the holder of the virtual IP, stores the memory, and makes the moves."""

import asyncio
import contextlib
import logging
from collections.abc import Collection

from raftstore.errors import RaftstoreError
from raftstore.gateway.modes.choice import Memory, Situation, choose
from raftstore.gateway.modes.mode import HealthSummary, ModeContext
from raftstore.types import Session

ORDER_NOTED_S = 1.0  # how long an operator's move waits for the memory to be stored
HEARD_NS = 16 * 10**9  # A client that is waiting for a reply usually retransmits within this time.

log = logging.getLogger("raftstore.gateway")


class Chooser:
    """Call all methods on the event loop. `session` is always the virtual IP's, which this gateway owns."""

    def __init__(self, context: ModeContext, *, moves_break_connections: bool) -> None:
        self._context = context
        self._moves_break_connections = moves_break_connections
        self._nobody_asked_ns = 0  # the last reading of the counters at which no client was waiting for a reply
        self.memory = Memory()  # as it was last read. Any thread may read it.

    def read(self, session: Session) -> None:
        """Bring `memory` up to date."""
        self.memory = Memory.decode(session.value)

    def announcer(self) -> str:
        """Return the last gateway whose announcement has succeeded, or "" if that is not known."""
        return self.memory.announcer

    async def note_refusals(self, session: Session, refusers: Collection[str]) -> Session:
        """Remember if the home is among these gateways, which have failed to announce the address."""
        memory = self.memory
        if memory.home not in refusers:
            return session
        return await self._store(session, memory._replace(home_refused_ms=self._context.cluster_time_ms()))

    async def note_order(self, session: Session) -> None:
        """Forget the home, because an operator is moving the address. The move proceeds even if this fails."""
        try:
            async with asyncio.timeout(ORDER_NOTED_S):
                await self._store(session, Memory.decode(session.value).after_order())
        except (RaftstoreError, TimeoutError) as error:
            log.warning("%s could not record the move, so the virtual IP may return: %r", self._context.node_id, error)

    async def decide(
        self, session: Session, announced_ns: int, reached_ns: int | None, *, without: Collection[str]
    ) -> None:
        """Decide whether the virtual IP stays on this gateway, store the memory, and make the move if there is one.

        `announced_ns` is when this gateway's announcement succeeded. `reached_ns` is the time from which the network is
        taken to deliver the clients' packets here. While it is None, the virtual IP stays. It never moves to a gateway
        in `without`.
        """
        context, previous = self._context, self.memory
        situation = self._situation(context.standing(), announced_ns, reached_ns, without)
        if situation is None:  # Without measurements, the address's current location is its home.
            await self._store(session, Memory(home=context.node_id, announcer=context.node_id))
            return
        memory, to, why = choose(situation, previous)
        session = await self._store(session, memory)
        if to is None:
            return
        log.warning("%s moves the virtual IP to %s, because %s", context.node_id, to, why)
        try:
            await context.move(session, to)
        except RaftstoreError:
            await self._take_back(session, previous._replace(announcer=context.node_id))
            raise

    async def _take_back(self, stored: Session, previous: Memory) -> None:
        """Restore the previous memory. A move that was refused counts neither as a trial nor toward a backoff."""
        session = await self._context.get(stored.session_id)
        if session is not None and session.epoch == stored.epoch and session.owner == self._context.node_id:
            with contextlib.suppress(RaftstoreError):
                await self._store(session, previous)

    def _situation(
        self, standing: HealthSummary, announced_ns: int, reached_ns: int | None, without: Collection[str]
    ) -> Situation | None:
        traffic = standing.traffic
        if traffic is None:
            return None
        if not traffic.asking:
            self._nobody_asked_ns = traffic.read_ns
        is_heard = self._context.has_heard_since(max(announced_ns, traffic.read_ns - HEARD_NS))
        since_ns = reached_ns or announced_ns
        return Situation(
            now_ms=self._context.cluster_time_ms(),
            holder=self._context.node_id,
            healthy=[node_id for node_id in self._context.healthy_others() if node_id not in without],
            has_own_fault=standing.has_own_fault,
            is_forwarding_disputed=standing.is_forwarding_disputed,
            fails_probe=standing.fails_probe,
            has_answered=traffic.answered_ns > announced_ns,
            quiet_ms=max(0, traffic.read_ns - max(traffic.answered_ns, since_ns)) // 10**6,
            asking=len(traffic.asking),
            asking_ms=max(0, traffic.read_ns - max(self._nobody_asked_ns, since_ns)) // 10**6,
            is_move_costly=self._moves_break_connections and is_heard,
            passes_probes=standing.passes_probes,
            stuck=len(traffic.stuck),
            is_arriving=reached_ns is None,
            drops_new_connections=standing.drops_new_connections,
        )

    async def _store(self, session: Session, memory: Memory) -> Session:
        if memory != Memory.decode(session.value):
            session = await self._context.set_value(session, memory.encode())
        self.memory = memory
        return session
