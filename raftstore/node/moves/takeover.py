"""Takes over the sessions of a lost node.

`Takeovers` makes sure that no client is stranded when a gateway dies. With `takeover = "auto"`, every node starts as
soon as another one is gone, unless an outage may be the cause (`outages.py`). With "manual", an operator orders it
(`raftstore failover`). Either way, a takeover is just many concurrent failovers. All nodes compute the same successor
for each session, and each proposes the failovers for its own share. If there is no progress for a while, a successor
may be hung, so every node takes what is left. This never makes two nodes act for one session (`_successor` in
`raftstore/ownership/transitions.py`):

- **The previous owner** has stopped. The machine rejects the failover unless, at the time of its entry, all leases of
  all processes of that node have expired (`is_lost`). `raftstore/core/lease.py` explains why the node noticed
  that earlier.
- **Another successor** may request the same session. Both expect the same version, and the first failover changes it,
  so the machine rejects the second.
- **This node** acts only when its own replica has applied its failover while it holds its lease.

If all sessions follow an anchor, one node gets them all. It takes hundreds in one operation (`failover_in_bulk`). The
machine applies an ordinary failover to each, so the same argument holds.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

from raftstore.core.proposals import BEFORE_PROPOSAL, Answer, Request, Ticket
from raftstore.errors import InvalidArgument, Rejected
from raftstore.node.moves.outages import Outages
from raftstore.node.moves.successors import successor_rule, successors
from raftstore.node.requests.overload import why_not_taken
from raftstore.node.requests.scans import (
    for_each,
    living,
    living_sessions,
)
from raftstore.node.serving.serving_node import ServingNode
from raftstore.ownership import ATTACHED, SessionRecord, to_session
from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport
from raftstore.ownership.ungated import may_serve
from raftstore.protocol import ops
from raftstore.status import FailoverResult
from raftstore.system.bridge import settle
from raftstore.system.wording import undrain_first
from raftstore.types import Reason

STALLED_TAKEOVER_S = 1.0  # When no session has been taken for this long, any node takes what is left.
POLL_S = 0.1  # how often a node that is waiting after an outage checks whether it may start
BULKS_AT_ONCE = 2  # With more in flight, they would be batched into one entry, which is slow to apply.
TABLE_TRIES = 20  # maximum attempts to change the shared table, which others may be changing concurrently


class Takeovers:
    """Takes over from nodes that are gone. Only the node's event loop uses it."""

    def __init__(self, runtime: ServingNode) -> None:
        self._runtime = runtime
        self._under_way: dict[str, asyncio.Task[None]] = {}
        self._asked_by: dict[str, str | None] = {}  # who ordered the last takeover from each node
        self._last_problem: str | None = None
        self.taking = 0  # how many nodes this one is currently taking sessions from
        self._outages = Outages()
        self._next_tick: asyncio.TimerHandle | None = None

    def note_lease(self) -> None:
        """Record this node's lease, because a late renewal indicates an outage. Call this after each entry."""
        runtime = self._runtime
        self._outages.note_lease(
            runtime.owned.lease_until_ns // 10**6, runtime.clock.now_ns() // 10**6, runtime.core.config
        )

    def tick(self) -> None:
        """Start any automatic takeover that is due. Call this when a node is gone, and periodically."""
        core = self._runtime.core
        machine = self._runtime.machine
        if core.config.takeover != "auto" or core.stopped is not None:
            return
        self.note_lease()
        wait_ms = self._outages.wait_ms(self._runtime.clock.now_ns() // 10**6)
        for node_id in sorted(core.replica.gone):
            if not self._left(node_id) or may_serve(machine, node_id):
                continue
            if wait_ms and not machine.nodes[node_id].left:  # It may be healthy, and about to renew its lease.
                self._tick_in(min(wait_ms / 1_000, POLL_S))
            else:
                self.begin(node_id, automatic=True)

    def _tick_in(self, delay_s: float) -> None:
        if self._next_tick is not None:
            self._next_tick.cancel()
        self._next_tick = asyncio.get_running_loop().call_later(delay_s, self.tick)

    def is_gone(self, node_id: str) -> bool:
        """Return whether all leases of that node have expired. The cluster forgets a removed node only after that."""
        return node_id in self._runtime.core.replica.gone or node_id not in self._runtime.machine.nodes

    def begin(self, gone: str, *, automatic: bool, asked_by: str | None = None) -> asyncio.Task[None] | None:
        """Start taking over from `gone`, unless that is in progress. Returns None if nothing can be taken now."""
        task = self._under_way.get(gone)
        if task is None and self._left(gone) and why_not_taken(self._runtime.core) is None:
            self._asked_by[gone] = asked_by if ops.is_id(asked_by) else None
            task = self._under_way[gone] = asyncio.get_running_loop().create_task(self._run(gone, automatic))
            task.add_done_callback(lambda _: self._under_way.pop(gone))
        return task

    def cancel(self) -> None:
        """Cancel all takeovers, because this node is stopping."""
        for task in self._under_way.values():
            task.cancel()

    async def order(self, gone: str, asked_by: str | None) -> FailoverResult:
        """Make all nodes take over from `gone`, at an operator's request. See `Node.failover_all`."""
        core = self._runtime.core
        machine = self._runtime.machine
        if gone not in machine.nodes and GATEWAYS + gone not in machine.table.entries:
            raise InvalidArgument("owner", f"there is no node {gone!r}. Use one of: {', '.join(sorted(machine.nodes))}")
        if refusal := why_not_taken(core):
            raise refusal
        for left in reversed(range(TABLE_TRIES)):
            # Check before each attempt. The node may have come back, and its report must then not be deleted.
            if not self.is_gone(gone):
                raise Rejected(Reason.OWNER_STILL_LIVE, detail=f"the lease of {gone} has not expired yet")
            if GatewayReport.read(self._runtime.machine.table, gone).has_gate:
                break
            # The operator vouches that there is no need to wait.
            fields = self._runtime.machine.table.version, [(GATEWAYS + gone, None)]
            try:
                await self._runtime.execute(self._runtime.requests.with_priority().make(ops.change_table, fields))
            except Rejected as problem:
                if problem.reason is not Reason.VERSION_MISMATCH or not left:
                    raise  # Otherwise the table was changed concurrently, so retry.
        sessions = [record.session_id async for record in self._waiting(gone)]
        core.ask_step()  # This sends the message.
        core.exchange.broadcast({"type": "take_over", "node": gone.encode(), "asked_by": (asked_by or "").encode()})
        self._last_problem = None
        task = self.begin(gone, automatic=False, asked_by=asked_by)
        if task is not None:
            await asyncio.wait((task,))
        owners = Counter(record.owner for one in sessions if (record := self._runtime.machine.sessions.get(one)))
        refused = sum(living(self._runtime, one, gone) is not None for one in sessions)
        del owners[gone]
        if refused and (drained := self._drained_survivors()):
            self._last_problem = undrain_first(drained)
        return {"taken": dict(sorted(owners.items())), "refused": refused, "last_problem": self._last_problem}

    def _drained_survivors(self) -> list[str]:
        """Return the drained nodes that are up, unless another node can take sessions."""
        if successors(self._runtime).weights:
            return []
        nodes = self._runtime.machine.nodes
        return sorted(node_id for node_id, record in nodes.items() if record.draining and not self.is_gone(node_id))

    def _left(self, gone: str) -> int:
        """Return how many sessions are waiting for a new owner."""
        return self._runtime.machine.tally.owned.get(gone, 0) if gone in self._runtime.core.replica.gone else 0

    async def _waiting(self, gone: str) -> AsyncIterator[SessionRecord]:
        """Iterate over the sessions that need a new owner. The others have just ended together with their owner."""
        async for record in living_sessions(self._runtime, gone):
            if record.policy != "terminate":
                yield record

    async def _run(self, gone: str, automatic: bool) -> None:
        await self._take(gone, automatic, only_own_share=True)
        while left := self._left(gone):
            await asyncio.sleep(STALLED_TAKEOVER_S)
            if self._left(gone) == left:
                await self._take(gone, automatic, only_own_share=False)
                return

    async def _take(self, gone: str, automatic: bool, only_own_share: bool) -> None:
        me = self._runtime.node_id
        placement = successors(self._runtime)
        if me not in placement.weights:
            return
        successor = successor_rule(self._runtime, placement)
        found = [
            record.session_id
            async for record in self._waiting(gone)
            if not only_own_share or successor(record.session_id) == me
        ]
        anchor = self._runtime.gateway.steering.anchor
        found.sort(key=lambda session_id: session_id != anchor)  # All others wait for it.
        self.taking += 1
        try:
            if anchor is None:
                await for_each(found, partial(self._take_one, gone, automatic))
            else:
                await for_each(self._in_parts(found), partial(self._take_part, gone, automatic), BULKS_AT_ONCE)
        finally:
            self.taking -= 1

    def _in_parts(self, session_ids: list[str]) -> list[list[str]]:
        """Divide the sessions among operations. The first goes alone, so that the anchor arrives early."""
        group_bytes = self._runtime.core.config.limits.entry_bytes_max // 2
        size = min(ops.SWEEP_MAX, group_bytes // ops.CANDIDATE_BYTES_MAX)
        return [session_ids[:1], *(session_ids[at : at + size] for at in range(1, len(session_ids), size))]

    async def _take_part(self, gone: str, automatic: bool, session_ids: list[str]) -> bool:
        """Take these sessions with one operation. Those whose lock another call holds follow one by one."""
        if len(session_ids) == 1:
            return await self._take_one(gone, automatic, session_ids[0])
        with self._runtime.session_locks.take_free(session_ids) as free:
            records = [record for one in session_ids if one in free and (record := living(self._runtime, one, gone))]
            if records and not await self._take_in_bulk(gone, automatic, records):
                return False
        others = [session_id for session_id in session_ids if session_id not in free]
        return await for_each(others, partial(self._take_one, gone, automatic))

    async def _take_in_bulk(self, gone: str, automatic: bool, records: list[SessionRecord]) -> bool:
        candidates = [[record.session_id, record.state_version] for record in records]
        request = self._request(gone, ops.failover_in_bulk, (candidates, automatic))
        answer = await self._propose(request, automatic, lambda _: self._runtime.core.replica.taken_by(request))
        if left := next((one.session_id for one in records if living(self._runtime, one.session_id, gone)), None):
            why = answer.reason or "it was refused, and its audit event has the reason"
            self._last_problem = f"{left}: {why} {answer.detail}".rstrip()
        return self._may_go_on(gone, answer)

    async def _take_one(self, gone: str, automatic: bool, session_id: str) -> bool:
        async with self._runtime.session_locks.take(session_id):
            record = living(self._runtime, session_id, gone)  # It may have been taken since the list was made.
            if record is None:
                return True
            answer = await self._failover(record, automatic)
        if not answer.decided or answer.reason is not None:
            self._last_problem = f"{session_id}: {answer.reason} {answer.detail}".rstrip()
        return self._may_go_on(gone, answer)

    def _may_go_on(self, gone: str, answer: Answer) -> bool:
        """Return whether the takeover should continue after this answer.

        If this node accepts no operations now, or the other node is back, the rest would fail too.
        """
        return answer.reason not in BEFORE_PROPOSAL and self._left(gone) > 0

    def _failover(self, record: SessionRecord, automatic: bool) -> asyncio.Future[Answer]:
        """Propose the failover of one session. The future gets its answer.

        A client that was attached is most likely still reachable, and the new owner can contact it, so its binding is
        kept. All other sessions wait for their clients.
        """
        binding = to_session(record).binding if record.state == ATTACHED else None
        request = self._request(
            record.owner, ops.failover, (record.session_id, record.state_version, binding, automatic)
        )
        return self._propose(request, automatic, lambda answer: [answer.record])

    def _request(self, gone: str, op: ops.Operation, fields: tuple[Any, ...]) -> Request:
        # Use the maximum timeout. If the leader is lost, the next one gets the same operation.
        request = self._runtime.requests.with_priority().make(op, fields, self._runtime.config.timing.op_timeout_max_ms)
        request.asked_by = self._asked_by.get(gone)
        return request

    def _propose(
        self, request: Request, automatic: bool, taken: Callable[[Answer], list[SessionRecord]]
    ) -> asyncio.Future[Answer]:
        """Propose the request. On commit, notify the application of the sessions that `taken` returns."""
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def deliver(answer: Answer) -> None:
            # Notify the application right now, so that if the session is lost or given up a moment later, the
            # notifications arrive in the right order.
            if answer.decided and answer.reason is None:
                self._runtime.application.accept([to_session(record) for record in taken(answer)])
            settle(future, answer)

        ticket = Ticket(request, deliver)
        if automatic:
            self._runtime.submit(ticket)
        else:
            self._runtime.submit_ordered(ticket)
        return future
