"""Brings sessions to this node: one whose client has arrived here, or those of a node that is gone.

Nothing here decides who owns what, because the machine judges each operation by itself. So a node that chooses wrongly,
comes too early or asks twice gets a refusal, and never a session of somebody else.

**`Node.attach`** looks at the session, asks for the one ordinary operation that leads further, and looks again, until
the session is bound here or its time is up. Somebody else may be faster between a look and the operation. Then the
operation names an old version, and the cluster refuses it. So two nodes that want the same session at the same instant
cannot both get it. If the session has a living owner, only that owner can move it. `hand_over` runs there. It releases
the session first, as in every migration, and only then the cluster can give it to the node that asks.

**`Takeovers`** leaves nobody behind when a gateway dies. With `takeover = "auto"` every node begins by itself as soon
as another one is gone. With "manual" an operator orders it (`raftstore failover`). Both do the same, and it is nothing
but many failovers at once. All nodes compute the same successor for each session, and each proposes the failovers of
its own share. If nobody makes progress for a while, a successor may hang. Then every node takes what is left. No two
nodes ever act for a session because of this (`_successor` in `raftstore/ownership/transitions.py`):

- **The former owner** has stopped. The machine refuses the failover unless, at the time of its entry, all leases of all
  processes of that node have ended (`is_lost`). `raftstore/core/lease.py` explains why the node noticed that earlier.
- **Another successor** may ask for the same session. Both name its version, and the first failover changes that. So the
  machine refuses the second.
- **This node** acts only when its own replica has applied its failover while it holds its lease.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raftstore import ops
from raftstore.core.peer_exchange import HAND_OVER_AGAIN_MS, HandOverAnswer
from raftstore.core.proposals import BEFORE_PROPOSAL, Answer, Requests, Ticket
from raftstore.errors import InvalidArgument, OutcomeUnknown, Rejected, Unavailable
from raftstore.node.bridge import settle
from raftstore.node.procedures import (
    GATEWAYS,
    GatewayReport,
    for_each,
    living,
    living_sessions,
    migrate,
    successors,
    usable,
)
from raftstore.ownership import ATTACHED, SessionRecord, to_session
from raftstore.ownership.records import acts_until_ms
from raftstore.types import Binding, Reason, Session, SessionState

if TYPE_CHECKING:
    from raftstore.node.node import Node
    from raftstore.node.runtime import Runtime

PATIENCE_S = 1.0  # When nobody has taken a session for so long, any node takes what is left.
TABLE_TRIES = 20  # how often an order changes the shared table at most, because others may change it each time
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


class Takeovers:
    """Takes over from nodes that are gone. Only the node's event loop uses it."""

    def __init__(self, node: Runtime) -> None:
        self._node = node
        self._under_way: dict[str, asyncio.Task[None]] = {}
        self._asked_by: dict[str, str | None] = {}  # who has ordered the last takeover from each node
        self._last_problem: str | None = None

    def tick(self) -> None:
        """Begin what is to be done automatically. Call this when a node is gone, and now and then."""
        core = self._node.core
        if core.config.takeover == "auto":
            for node_id in sorted(core.replica.gone):
                if self.has_stopped_serving(node_id):
                    self.begin(node_id, automatic=True)

    def is_gone(self, node_id: str) -> bool:
        """Return whether all leases of that node have ended. The cluster forgets a removed node only after that."""
        return node_id in self._node.core.replica.gone or node_id not in self._node.machine.nodes

    def has_stopped_serving(self, gone: str) -> bool:
        """Return whether the data path of that node has certainly stopped. If not, only an operator can know that."""
        machine = self._node.machine
        node = machine.nodes.get(gone)  # None if an operator has removed it.
        return (node is not None and node.left) or GatewayReport.read(machine.table, gone).has_gate

    def begin(self, gone: str, *, automatic: bool, asked_by: str | None = None) -> asyncio.Task[None] | None:
        """Take over from this node, unless that is under way. Returns None if nothing can be taken now."""
        task = self._under_way.get(gone)
        if task is None and self._left(gone) and self._node.core.why_not_taken() is None:
            self._asked_by[gone] = asked_by if ops.is_id(asked_by) else None
            task = self._under_way[gone] = asyncio.get_running_loop().create_task(self._run(gone, automatic))
            task.add_done_callback(lambda _: self._under_way.pop(gone))
        return task

    def cancel(self) -> None:
        """Take nothing more, because this node stops."""
        for task in self._under_way.values():
            task.cancel()

    async def order(self, gone: str, asked_by: str | None) -> dict[str, Any]:
        """Let all nodes take over from this one, because an operator wants that. See `Node.failover_all`."""
        core, machine = self._node.core, self._node.machine
        if gone not in machine.nodes and GATEWAYS + gone not in machine.table.entries:
            raise InvalidArgument("owner", f"there is no node {gone!r}. Use one of: {', '.join(sorted(machine.nodes))}")
        if refusal := core.why_not_taken():
            raise refusal
        for left in reversed(range(TABLE_TRIES)):
            # Ask before each attempt. The node may have come back meanwhile, and then its report must not be deleted.
            if not self.is_gone(gone):
                raise Rejected(Reason.OWNER_STILL_LIVE, detail=f"the lease of {gone} has not ended yet")
            if GatewayReport.read(self._node.machine.table, gone).has_gate:
                break
            # The operator says that nobody has to wait.
            fields = self._node.machine.table.version, [(GATEWAYS + gone, None)]
            try:
                await self._node.execute(self._node.requests.make(ops.change_table, fields))
            except Rejected as problem:
                if problem.reason is not Reason.VERSION_MISMATCH or not left:
                    raise  # Otherwise somebody else has changed the table in the meantime.
        sessions = [record.session_id async for record in self._waiting(gone)]
        core.ask_step()  # This sends the message.
        core.exchange.tell_all({"type": "take_over", "node": gone.encode(), "asked_by": (asked_by or "").encode()})
        self._last_problem = None
        task = self.begin(gone, automatic=False, asked_by=asked_by)
        if task is not None:
            await asyncio.wait((task,))
        owners = Counter(record.owner for one in sessions if (record := self._node.machine.sessions.get(one)))
        refused = sum(living(self._node, one, gone) is not None for one in sessions)
        del owners[gone]
        return {"taken": dict(sorted(owners.items())), "refused": refused, "last_problem": self._last_problem}

    def _left(self, gone: str) -> int:
        """Return how many sessions wait for a new owner."""
        return self._node.machine.tally.owned.get(gone, 0) if gone in self._node.core.replica.gone else 0

    async def _waiting(self, gone: str) -> AsyncIterator[SessionRecord]:
        """Iterate over the sessions that wait for a new owner. The others end by themselves at this very moment."""
        async for record in living_sessions(self._node, gone):
            if record.policy != "terminate":
                yield record

    async def _run(self, gone: str, automatic: bool) -> None:
        await self._take(gone, automatic, only_own_share=True)
        while left := self._left(gone):
            await asyncio.sleep(PATIENCE_S)
            if self._left(gone) == left:
                await self._take(gone, automatic, only_own_share=False)
                return

    async def _take(self, gone: str, automatic: bool, only_own_share: bool) -> None:
        me, placement = self._node.node_id, successors(self._node)
        if me not in placement.weights:
            return
        found = [
            record.session_id
            async for record in self._waiting(gone)
            if not only_own_share or placement.preferred_node(record.session_id) == me
        ]
        await for_each(found, partial(self._take_one, gone, automatic))

    async def _take_one(self, gone: str, automatic: bool, session_id: str) -> bool:
        record = living(self._node, session_id, gone)  # Somebody may have taken it since the list was made.
        if record is None:
            return True
        answer = await self._failover(record, automatic)
        if not answer.decided or answer.reason is not None:
            self._last_problem = f"{session_id}: {answer.reason} {answer.detail}".rstrip()
        # Otherwise this node takes no operations now, or the other one is back. So the rest would fail too.
        return answer.reason not in BEFORE_PROPOSAL and self._left(gone) > 0

    def _failover(self, record: SessionRecord, automatic: bool) -> asyncio.Future[Answer]:
        """Propose the failover of one session. The future gets its answer.

        A client that was attached is most likely still there, and the new owner can call it. So its binding stays. All
        other sessions wait for their clients.
        """
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def deliver(answer: Answer) -> None:
            # The application must hear of the session in this very moment. If the session is lost again or given up a
            # moment later, the application hears that afterwards.
            if answer.decided and answer.reason is None:
                self._node.dispatcher.assigned(to_session(answer.record), taken_over=True)
            settle(future, answer)

        binding = to_session(record).binding if record.state == ATTACHED else None
        fields = (record.session_id, record.state_version, binding, automatic)
        # The node waits as long as it may. If the leader is lost, the next one gets the same operation.
        timeout_ms = self._node.config.timing.op_timeout_max_ms
        request = self._node.requests.make(ops.failover, fields, timeout_ms)
        request.asked_by = self._asked_by.get(record.owner)
        self._node.submit(Ticket(request, deliver))
        return future
