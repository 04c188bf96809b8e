"""Brings a session to this node, because its client has arrived here.

Nothing here decides who owns what, because the machine judges each operation by itself. So a node that chooses wrongly,
comes too early or asks twice gets a refusal, and never a session of somebody else.

`Node.attach` looks at the session, asks for the one ordinary operation that leads further, and looks again, until
the session is bound here or its time is up. Somebody else may be faster between a look and the operation. Then the
operation names an old version, and the cluster refuses it. So two nodes that want the same session at the same instant
cannot both get it. If the session has a living owner, only that owner can move it. `hand_over` runs there. It releases
the session first, as in every migration, and only then the cluster can give it to the node that asks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from raftstore.core.peer_exchange import HAND_OVER_AGAIN_MS, HandOverAnswer
from raftstore.core.proposals import BEFORE_PROPOSAL, Requests
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.node.gateway_reports import GatewayReport
from raftstore.node.migration import migrate
from raftstore.node.session_lists import (
    usable,
)
from raftstore.ownership import SessionRecord, to_session
from raftstore.ownership.records import acts_until_ms
from raftstore.types import Binding, Reason, Session, SessionState

if TYPE_CHECKING:
    from raftstore.node.node import Node
    from raftstore.node.runtime import Runtime

AGAIN_S = 0.05  # how long `attach` waits before it looks again, for example whether the owner's lease has ended
# After these answers another look may help. Either somebody was faster, or a lease has to end first.
PASSING = (BEFORE_PROPOSAL - {Reason.NOT_RELEASED}) | {
    Reason.VERSION_MISMATCH,
    Reason.SESSION_NOT_FOUND,
    Reason.SESSION_EXISTS,
    Reason.SESSION_EXPIRED,
    Reason.SESSION_TERMINATED,
    Reason.SESSION_FROZEN,
    Reason.INVALID_TRANSITION,
    Reason.OWNER_STILL_LIVE,
    Reason.DEADLINE_PASSED,
}


async def hand_over(node: Runtime, session_id: str, to: str, nonce: int | None) -> HandOverAnswer:
    """Hand a session of this node over to node `to`, where its client has arrived, unless something speaks against it.

    All that can be checked is checked before the application releases the session, because that interrupts its client.
    """
    record = usable(node, session_id)
    if record is None:
        return HandOverAnswer(Reason.SESSION_FROZEN, f"{node.node_id} does not have the session, or is moving it")
    if nonce is not None and nonce <= record.nonce:
        return HandOverAnswer(Reason.REPLAY_DETECTED)
    stays_ms = node.core.stays_ms(record) if nonce is None else 0
    if stays_ms:
        return HandOverAnswer(Reason.OWNERSHIP_CONFLICT, f"the session has just come to {node.node_id}", stays_ms)
    if not node.is_node_live(to):
        return HandOverAnswer(Reason.NODE_NOT_LIVE, f"{to} takes no sessions now", HAND_OVER_AGAIN_MS)
    try:
        requests = Requests(node.config, node.present_map, f"node:{to}")
        await migrate(node, requests, session_id, record.state_version, to, "MIGRATION", None)
    except (Rejected, Unavailable) as refusal:
        return HandOverAnswer(refusal.reason, refusal.detail, HAND_OVER_AGAIN_MS)
    except OutcomeUnknown as unknown:
        return HandOverAnswer(unknown.reason)
    return HandOverAnswer("")


class Attachment:
    """One call of `Node.attach`. It runs on the caller's loop, so that its answer comes before any callback."""

    def __init__(self, node: Node, session_id: str, binding: Binding, nonce: int | None) -> None:
        self._node = node
        self._runtime = node._runtime
        self._session_id = session_id
        self._binding = binding
        self._nonce = nonce
        # Only a reattach takes a nonce. So with a nonce, all other operations bring the session here without a binding.
        self._first = binding if nonce is None else None
        self._has_begun = False  # whether a step has had its effect

    async def run(self, timeout_ms: int) -> Session:
        """Return the session when it is bound here, or raise Rejected with the time after which to try again.

        If that fails halfway, this raises OutcomeUnknown, because a refusal would say that nothing has happened.
        """
        try:
            return await self._steps(timeout_ms)
        except (Rejected, Unavailable) as refusal:
            if not self._has_begun or refusal.reason not in PASSING:
                raise
            raise OutcomeUnknown(self._runtime.op_id(0), refusal.reason, self._session_id) from None

    async def _steps(self, timeout_ms: int) -> Session:
        clock = self._runtime.clock
        until_ns = clock.now_ns() + timeout_ms * 1_000_000
        refusal: Rejected | None = None
        while refusal is None or clock.now_ns() < until_ns:
            left_ms = max(1, (until_ns - clock.now_ns()) // 1_000_000)
            try:
                record = await self._look(left_ms)
            except Unavailable:
                if refusal is None or clock.now_ns() < until_ns:
                    raise
                break  # There was no time left for another look.
            try:
                session = await self._next_step(record, left_ms)
                self._has_begun = True
                if session.state is not SessionState.ATTACHED:
                    continue
                if self._node.owns(self._session_id, session.epoch) or clock.now_ns() >= until_ns:
                    return session
                # A move was under way when the binding was committed, so the node does not act for the session yet.
            except Rejected as problem:
                if problem.reason not in PASSING:
                    raise
                refusal = problem
                refusal.retry_after_ms = max(self._lease_left_ms(record), int(AGAIN_S * 1_000))
            await asyncio.sleep(min(AGAIN_S, left_ms / 1_000))
        raise refusal

    async def _look(self, left_ms: int) -> SessionRecord | None:
        try:
            await self._node.get(self._session_id, timeout_ms=left_ms)
        except Rejected as refusal:
            if refusal.reason is not Reason.SESSION_NOT_FOUND or self._runtime.config.is_sticky:
                raise
        return self._runtime.machine.sessions.get(self._session_id)

    async def _next_step(self, record: SessionRecord | None, left_ms: int) -> Session:
        """Do what leads further from this state of the session. Returns the session as that has left it."""
        node, session_id, binding = self._node, self._session_id, self._first
        # If the cluster has forgotten a session, nobody knows which node has served its client.
        takeovers = self._runtime.takeovers
        owners = [record.owner] if record else filter(takeovers.is_gone, GatewayReport.without_gate(node.table()))
        serving = [owner for owner in owners if owner != node.node_id and not takeovers.has_stopped_serving(owner)]
        if serving and not self._lease_left_ms(record):
            detail = (
                f"{serving[0]} is gone, but its VPN may go on, because it has no gate; stop that VPN, and then type "
                f"`raftstore failover --from {serving[0]}`"
            )
            session = None if record is None else to_session(record)
            raise Rejected(Reason.OWNERSHIP_CONFLICT, session, owner=serving[0], detail=detail)
        if record is None:
            return await node.create(session_id, binding=binding, timeout_ms=left_ms)
        session, version, nonce = to_session(record), record.state_version, self._nonce
        if record.owner == node.node_id and session.binding == self._binding and nonce in (None, record.nonce):
            if node.owns(session_id, session.epoch):
                return session
            nonce = None  # An earlier attempt has used it up.
        elif nonce is not None and nonce <= record.nonce:
            raise Rejected(Reason.REPLAY_DETECTED, session)
        if session.state is SessionState.TERMINATED:
            return await node.create(session_id, binding=binding, expected_version=version, timeout_ms=left_ms)
        if record.owner != node.node_id:
            if self._lease_left_ms(record):
                return await self._fetch(session, left_ms)
            return await node.failover(session_id, expected_version=version, binding=binding, timeout_ms=left_ms)
        if session.state is SessionState.FROZEN:
            return await node.resume(session_id, expected_version=version, binding=binding, timeout_ms=left_ms)
        return await node.reattach(
            session_id, expected_version=version, binding=self._binding, nonce=nonce, timeout_ms=left_ms
        )

    def _lease_left_ms(self, record: SessionRecord | None) -> int:
        """Return how long the owner of the session may still act for it, by this node's estimate of cluster time."""
        owner = None if record is None else self._runtime.machine.nodes.get(record.owner)
        return max(0, acts_until_ms(owner) - self._runtime.core.cluster_clock.now_ms())

    async def _fetch(self, session: Session, left_ms: int) -> Session:
        """Ask the owner to hand the session over. Returns the session as it was before."""
        core = self._runtime.core
        detail = f"{session.owner} does not answer, and its lease has not ended"
        refusal = silence = HandOverAnswer(Reason.OWNER_STILL_LIVE, detail)

        def ask(deliver: Callable[[HandOverAnswer | None], object]) -> None:
            core.speak(lambda: core.exchange.ask_hand_over(session.owner, session.session_id, self._nonce, deliver))

        with suppress(TimeoutError):
            async with asyncio.timeout(left_ms / 1_000):
                refusal = await self._node._bridge.ask(ask, silence) or silence
        if not refusal.reason:
            return session._replace(state=SessionState.FROZEN)
        reason = Reason(refusal.reason)
        if reason in PASSING:
            raise Rejected(Reason.OWNER_STILL_LIVE, session, detail=refusal.detail)
        if reason in BEFORE_PROPOSAL:
            reason = Reason.OWNERSHIP_CONFLICT
        raise Rejected(reason, session, detail=refusal.detail, retry_after_ms=refusal.retry_after_ms or None)
