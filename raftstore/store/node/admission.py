"""What callers ask of a running node: their operations and reads, from the question to the one answer that each gets.

A node first refuses what belongs to another node, then what it cannot take right now. It also knows what becomes of an
operation whose caller has left. `raftstore/store/core/proposals.py` knows how an operation is decided, and `bridge.py`
how questions and answers cross between the threads.

In the sticky strategy a node serves only the sessions whose id names it. Such a session never has two owners, because:

- The node that creates a session makes its id (`raftstore.routing.mint`), and the id names that node for ever. Callers
  cannot choose an id. So the session begins in the log of one node, and no other log ever holds it.
- Each id has 96 random bits, so a node never makes the same id again. That also holds for a node that lost its disk:
  the sessions of the old disk are gone, and none of them begins anew.
- Inside the node its own log decides, as in a shared cluster with one member: the lease, the fencing of previous
  processes and the sweep are the same code.

An id names a node by a tag of 32 bits. `ClusterConfig` refuses two nodes with the same tag, because a caller could then
be sent to the wrong one.

A node whose data was converted from data format 1 also serves ids that callers choose. `raftstore/store/converted.py`
has the argument for those.
"""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from collections.abc import Callable
from functools import partial

from raftstore import ops
from raftstore.config import ClusterConfig
from raftstore.errors import InvalidArgument, RaftstoreError, Rejected, Unavailable
from raftstore.members import ClusterMap
from raftstore.routing import Placement, mint
from raftstore.store.converted import LegacyMapping
from raftstore.store.core.core import Core
from raftstore.store.core.proposals import BEFORE_PROPOSAL, Answer, Request, Ticket, error_of
from raftstore.store.node.bridge import settle
from raftstore.store.node.upkeep import why_not_taken
from raftstore.store.ownership import StateMachine
from raftstore.types import OpId, Reason

ASK_AGAIN_S = 0.02  # how long a read waits before it asks again, if the leader could not confirm it


class Admission:
    """The part of a running node that deals with callers. `Runtime` adds the rest.

    The methods run on the node's event loop, unless they say otherwise.
    """

    core: Core
    incarnation: int  # the random number of this process
    _loop: asyncio.AbstractEventLoop

    def __init__(self, config: ClusterConfig, node_id: str) -> None:
        self.config = config
        self.node_id = node_id
        self.counters: Counter[str] = Counter()
        self.is_open = False
        self.is_draining = False  # whether this sticky node renews no session any more, because it is being emptied
        self._placement = Placement(config.weights)
        self.legacy_mapping: LegacyMapping | None = None  # of a converted sticky node, from its start on
        self._counting = threading.Lock()  # Callers' threads refuse and count some operations by themselves.

    @property
    def machine(self) -> StateMachine:
        """This node's copy of the ownership machine. A received snapshot replaces it, so do not keep it."""
        return self.core.replica.machine

    def current_map(self) -> ClusterMap | None:
        """Return the cluster map that this node has applied, or None if it has none or does not run.

        Any thread may call this.
        """
        return self.machine.cluster_map if self.is_open else None

    def id_of_new_session(self, chosen: str | None, entropy: Callable[[int], bytes]) -> str:
        """Return the id that the caller chose, or else a new one that names this node. Any thread may call this.

        Raises InvalidArgument if the caller of a sticky node may not choose this id.
        """
        if chosen is None:
            return mint(self.node_id, entropy)
        if not self.config.is_sticky:
            return chosen
        ops.SESSION_ID.validate(chosen)
        problem = "must be left out in the sticky strategy, because there the node makes the id"
        mapping = self.legacy_mapping
        if mapping is None or mapping.node_of(chosen) is None:
            raise InvalidArgument("session_id", problem)
        if mapping.node_ids != set(self.config.node_ids):
            previous = ", ".join(sorted(mapping.node_ids))
            raise InvalidArgument("session_id", f"{problem}; callers could choose while the nodes were {previous}")
        return chosen

    def sticky_node(self, session_id: str) -> str | None:
        """Return the sticky node that has this session if any has it, or None. Any thread may call this."""
        by_mapping = None if self.legacy_mapping is None else self.legacy_mapping.node_of(session_id)
        named = by_mapping or self._placement.named_node(session_id)
        if named == self.node_id:
            return named
        # A session of data format 1 stays in the log that has it, also if that log is restored from a backup.
        record = self.machine.sessions.get(session_id) if self.is_open else None
        if record is not None and record.owner == self.node_id:
            return self.node_id
        return named if named in self._placement.weights else None

    def op_id(self, seq: int) -> OpId:
        """Return the id by which a caller can ask later what became of its operation."""
        return OpId(self.node_id, self.incarnation, seq)

    def public_address(self, node_id: str | None) -> str | None:
        """Return where clients reach that node, by the cluster map. Any thread may call this."""
        cluster_map = self.current_map()
        return None if cluster_map is None or node_id is None else cluster_map.public_address(node_id)

    def add_owner_address(self, error: RaftstoreError) -> None:
        """Let a refusal that names an owner tell where to send the client. Any thread may call this."""
        if isinstance(error, Rejected):
            error.owner_address = self.public_address(error.owner)

    def error_of(self, ticket: Ticket, answer: Answer) -> RaftstoreError:
        """Return the error that tells a caller why its operation was not committed. Any thread may call this."""
        error = error_of(answer, ticket.request, self.op_id(ticket.seq))
        self.add_owner_address(error)
        return error

    def end_of_inputs(self) -> None:
        """Take note that all operations of callers that came together have been submitted."""
        if self.is_open:
            self.core.end_of_inputs()

    def count_refusal(self, reason: Reason) -> None:
        """Count an operation that was refused before it was proposed. Any thread may call this."""
        with self._counting:
            self.counters[f"refused:{reason}"] += 1

    def submit_for_caller(self, ticket: Ticket, deliver: Callable[[Answer], object]) -> None:
        """Submit a caller's operation. `deliver` gets the answer on the node's loop, once."""
        ticket.deliver = deliver
        self.submit(ticket)

    def submit(self, ticket: Ticket) -> None:
        """Propose a caller's operation, or answer at once why not. Never raises."""
        request = ticket.request
        rejected = self._why_rejected(request) if self.config.is_sticky else None
        refusal = rejected or why_not_taken(self.core, request)
        if refusal is not None:  # It is an answer and no exception, because without a majority every caller comes here.
            self.count_refusal(refusal.reason)
            owner = None if rejected is None else rejected.owner
            ticket.answered(Answer(True, refusal.reason, detail=refusal.detail, owner=owner))
            return
        if not self.core.submit(ticket):
            self.count_refusal(Reason.CHANGE_REFUSED)  # The cluster's protocol level lacks the operation.

    def _why_rejected(self, request: Request) -> Rejected | None:
        """Return why a sticky node refuses an operation without asking its log, or None."""
        elsewhere = None if request.session_id is None else self.why_elsewhere(request.session_id)
        if elsewhere is None and self.is_draining and request.op is ops.renew:
            detail = f"{self.node_id} is being emptied, so its sessions keep the time to live that they have"
            return Rejected(Reason.NODE_DRAINING, detail=detail)
        return elsewhere

    def why_elsewhere(self, session_id: str) -> Rejected | None:
        """Return why another node must be asked about the session, or None if this one may be.

        Any thread may call this.
        """
        named = self.sticky_node(session_id) if self.config.is_sticky else self.node_id
        if named == self.node_id:
            return None
        if named is None:
            detail = "the id names no node of cluster.conf, so no node has such a session"
            return Rejected(Reason.SESSION_NOT_FOUND, detail=detail, session_id=session_id)
        detail = f"the id says that {named} has the session, so ask there"
        conflict = Rejected(Reason.OWNERSHIP_CONFLICT, owner=named, detail=detail, session_id=session_id)
        self.add_owner_address(conflict)
        return conflict

    async def execute(self, request: Request, *, begun: bool = False) -> Answer:
        """Carry out one operation of the node itself, for example a step of a migration, and return its answer.

        This works even while the node refuses callers because it is about to stop. `begun` says that an earlier step
        has had its effect already. Then this step is proposed in any case. If that fails, it raises OutcomeUnknown
        instead of Unavailable, because the whole has happened in part.
        """
        future: asyncio.Future[Answer] = self._loop.create_future()
        ticket = Ticket(request, partial(settle, future))
        if (begun or self.core.is_stopping) and self.core.stopped is None:
            self.core.submit(ticket)
        else:
            self.submit(ticket)
        answer = await future
        if answer.decided and answer.reason is None:
            return answer
        if begun and answer.reason in BEFORE_PROPOSAL:
            answer = answer._replace(decided=False)
        raise self.error_of(ticket, answer)

    def read(self, timeout_ms: int | None, deliver: Callable[[RaftstoreError | None], object]) -> None:
        """Deliver None as soon as a read of this replica is linearizable, or the error that says why that cannot be."""
        Read(self, deliver, timeout_ms or self.config.timing.op_timeout_ms).ask()


class Read:
    """One read of a caller that must not be out of date.

    It delivers None as soon as this replica may be read. If the leader is lost, it asks the next one until its time is
    up. A read proposes nothing, so giving up never has an effect.
    """

    __slots__ = ("_deliver", "_expiry", "_is_over", "_node", "_timeout_ms")

    def __init__(self, node: Admission, deliver: Callable[[Unavailable | None], object], timeout_ms: int) -> None:
        self._node = node
        self._deliver = deliver
        self._timeout_ms = timeout_ms
        self._is_over = False
        self._expiry = node._loop.call_later(timeout_ms / 1000, self._expired)

    def ask(self) -> None:
        """Ask the leader, or the next one if the last could not confirm the read."""
        if self._is_over:
            return
        refusal = self._node.core.read(self._confirmed)
        if refusal is not None:
            self._end(refusal)

    def _confirmed(self, good: bool) -> None:
        if self._is_over:
            return
        if good:
            self._end(None)
        else:
            self._node._loop.call_later(ASK_AGAIN_S, self.ask)

    def _expired(self) -> None:
        detail = f"no majority has confirmed to {self._node.node_id} within {self._timeout_ms} ms that it is up to date"
        self._end(Unavailable(Reason.NO_QUORUM, detail))

    def _end(self, answer: Unavailable | None) -> None:
        self._is_over = True
        self._expiry.cancel()
        self._deliver(answer)
