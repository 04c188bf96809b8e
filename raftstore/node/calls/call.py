"""A call of several steps: a login, a reconnect, an `end`, an `attach`, an arrival or a read.

`Call.attempt` is a generator that reads from top to bottom. It decides, and yields what it must wait for. `driver.py`
does the waiting, and sends the result back or raises the error there. An attempt that is refused simply raises.

Nothing here decides ownership, because the machine validates each operation independently. A call that picks the wrong
step, acts too early or asks twice is rejected, and never gets another node's session.

**A refusal means that the call has not changed the session, and never will.** Only the call's own operations can move
the session or spend its proof, and the machine remembers each refusal. The caller gets OutcomeUnknown instead if a step
has taken effect. The one exception is a session that has ended. Nothing remains of the steps taken before it ended,
and OutcomeUnknown would invite a retry, which would revive it.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator
from contextvars import copy_context
from dataclasses import dataclass
from typing import Any, Final

from raftstore.core.hand_over_messages import HandOverRequest, Released
from raftstore.core.proposals import Request, Ticket
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.host.slots import Rank, Slot, Slots
from raftstore.node.calls.call_time import CallTime
from raftstore.node.calls.fetch import Fetch
from raftstore.node.calls.node_api import NodeApi
from raftstore.node.requests.scans import why_missing
from raftstore.node.requests.ungated import advice
from raftstore.node.serving.departures import Act
from raftstore.ownership import TERMINATED, SessionRecord, to_session
from raftstore.ownership.gateway_reports import GatewayReport
from raftstore.ownership.records import FROZEN
from raftstore.ownership.sweep import has_stopped
from raftstore.ownership.transitions import standing, succession
from raftstore.ownership.ungated import hold_of
from raftstore.types import Reason, SessionState

AGAIN_MS = 50  # the shortest time after which a retry makes sense

type Refusal = Rejected | Unavailable
type QueueFor = Callable[[Slot, int, Rank], Awaitable[None]]  # waits for a slot, as `Slot.take` does


class Read:
    """Wait until a read of this replica is linearizable."""


class Lock:
    """Wait for the session's lock, and keep it."""


@dataclass(slots=True)
class Release:
    """Send this request to the owner. The result is its response, or None if there is none in time."""

    owner: str
    request: HandOverRequest


@dataclass(slots=True)
class Commit:
    """Propose this operation. The result is the session that it leaves."""

    request: Request


@dataclass(slots=True)
class GiveUp:
    """The same for an operation that the program's release must precede."""

    request: Request


@dataclass(slots=True)
class Room:
    """Wait for one of these slots, and keep it until `Call.leave_rooms`. The result is true if it had to queue."""

    slots: Slots
    queue_for: QueueFor


@dataclass(slots=True)
class Pause:
    """Wait for this long, or until the call's deadline. With None, wait as between two attempts."""

    ms: int | None


@dataclass(slots=True)
class Other:
    """Wait for anything else. It runs as a task, so the usual way through a call has none of these."""

    work: Awaitable[object]


READ: Final = Read()
LOCK: Final = Lock()

type Wait = Read | Lock | Release | Commit | GiveUp | Room | Pause | Other
type Steps[T] = Generator[Wait, Any, T]


class Call[T](ABC):
    """Any thread may create one, after it has validated the arguments. From then on it is for the node's loop."""

    rank: Rank | None = Rank.BIND  # with which it queues for a slot, or None if it needs none
    is_write = True
    keeps_lock = False  # whether it holds the session's lock between its attempts, and until its caller has the result
    nonce: int | None = None  # Of the calls that wait for the lock, the one with the highest goes first.

    has_begun = False  # whether a step has taken effect
    is_last_attempt = False  # whether no further attempt could change the outcome
    seen: SessionRecord | None = None  # the session as it was last checked

    # Only the driver changes these.
    obstacle: Refusal | None = None  # why the previous attempt has failed
    on_record: Refusal | None = None  # the last refusal that an operation has audited or counted
    steps: Steps[T] | None = None  # from its start to its end
    outcome: object = None  # of its latest wait
    deliver: Callable[[T | BaseException], object] | None = None
    slot: Slot | None = None
    has_lent_slot = False
    rooms: tuple[Slot, ...] = ()
    has_lock = False
    ticket: Ticket | None = None  # of the operation that it waited for last
    task: asyncio.Task[None] | None = None  # of its current wait, if that needs one

    def __init__(self, node: NodeApi, session_id: str, time: CallTime) -> None:
        self.node = node
        self.runtime = node._runtime
        self.session_id = session_id
        self.time = time
        self.fetch = Fetch(self.runtime)
        self.context = copy_context()  # It tells whether the caller is a callback that a release would wait for.

    # --- what the driver asks -----------------------------------------------------------------------------------------
    @abstractmethod
    def attempt(self) -> Steps[T]:
        """Take the steps once, and return the result. The driver calls this again after an obstacle."""

    @abstractmethod
    def obstacle_in(self, refusal: Refusal) -> Refusal | None:
        """Return None if this refusal ends the call. Otherwise return what the caller gets if its time ends first."""

    def pause_ms(self) -> int | None:
        """Return the time until the next attempt if the node cannot see what it waits for, or None to back off."""
        return None

    def admit(self) -> None:  # noqa: B027 - most calls are not counted
        """Count the call, or raise Unavailable if there are too many."""

    def note_end(self, outcome: T | BaseException) -> None:  # noqa: B027
        """Learn how the call has ended, even if it was not admitted."""

    def abandon(self) -> None:  # noqa: B027
        """Undo the result, because the caller has gone before it got it."""

    def queue_for(self, slot: Slot, left_ms: int, rank: Rank) -> Awaitable[None]:
        """Wait for a slot. Raises Unavailable if that takes too long."""
        return slot.take(left_ms, rank)

    def why_no_lock(self) -> Refusal:
        """Return the refusal for a call whose time has ended while it waited for the session's lock."""
        detail = f"{self.node.node_id} is still binding or moving the session for another call"
        return Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=self.session_id)

    def error_for(self, problem: Refusal | OutcomeUnknown) -> Refusal | OutcomeUnknown:
        """Return what the caller gets for the problem that has ended the call.

        After a step with an effect, that is OutcomeUnknown. Its `op_id` then has the number 0, because the outcome of a
        single operation would not determine that of the whole call.
        """
        if isinstance(problem, OutcomeUnknown):
            return self.unknown(problem.reason) if self.has_begun else problem
        if not _reports_termination(problem) and self.may_have_begun():
            return self.unknown(Reason.DEADLINE_PASSED if problem is self.obstacle else problem.reason)
        if problem is not self.on_record:
            self.runtime.count_refusal(problem.reason)
        self.runtime.add_owner_address(problem)
        return problem

    def may_have_begun(self) -> bool:
        """Return whether the call may have had an effect that a refusal would deny."""
        return self.has_begun

    def unknown(self, reason: Reason) -> OutcomeUnknown:
        """Return the error for a call that has failed halfway."""
        record = self.record()
        session = None if record is None else to_session(record)
        return OutcomeUnknown(self.runtime.op_id(0), reason, self.session_id, session=session)

    def retry_after_ms(self, record: SessionRecord | None) -> int:
        """Return how long a caller should wait before it repeats the call."""
        return AGAIN_MS if record is None else max(AGAIN_MS, self.fetch.retry_after_ms(record.owner))

    def leave_rooms(self) -> None:
        """Give back the slots that `Room` has taken."""
        rooms, self.rooms = self.rooms, ()
        for room in rooms:
            room.give_back()

    def unlock(self) -> None:
        """Give the session's lock back, if the call has it."""
        if self.has_lock:
            self.has_lock = False
            self.runtime.session_locks.give_back(self.session_id)

    # --- what the steps share -----------------------------------------------------------------------------------------
    def check(self, record: SessionRecord | None) -> None:  # noqa: B027 - no state rejects a login for good
        """Raise a rejection if no later read could change it."""

    def record(self) -> SessionRecord | None:
        """Return the session as this replica has it now."""
        return self.runtime.core.replica.machine.sessions.get(self.session_id)

    def checked_record(self) -> SessionRecord | None:
        """Return the same, unless `check` ends the call."""
        self.seen = record = self.record()
        try:
            self.check(record)
        except Rejected:
            self.is_last_attempt = True
            raise
        return record

    def has_changed(self) -> bool:
        """Return whether the session has changed since it was last checked."""
        return self.record() != self.seen

    def now_ms(self) -> int:
        """Return this node's estimate of cluster time."""
        core = self.runtime.core
        return max(core.replica.machine.clock_ms, core.cluster_clock.now_ms())

    def read(self) -> Steps[None]:
        """Catch up with the cluster. A sticky node rejects an id that it does not have, since it cannot create it."""
        runtime = self.runtime
        refusal: Refusal | None = runtime.why_elsewhere(self.session_id)
        if refusal is None:
            yield READ
            if self.record() is None and (runtime.config.is_sticky or not runtime.core.replica.is_joined):
                refusal = why_missing(runtime, self.session_id)
        if refusal is not None:
            self.is_last_attempt = isinstance(refusal, Rejected)
            raise refusal

    def ask_owner(self, record: SessionRecord, wanted: HandOverRequest) -> Steps[Released]:
        """Return the owner's release. It is for a later version than the record's if its last writes have made one."""
        response = yield Release(record.owner, self.fetch.next_request(wanted, record, self.time.left_ms))
        return self.fetch.release_in(response, record)

    def check_not_too_early(self, record: SessionRecord | None) -> None:
        """Raise the rejection that the next step would get now. Proposing it would only clutter the audit trail."""
        if self.runtime.gateway.lacks_gate and not self._has_reported_no_gate():
            detail = f"the other nodes do not know yet that {self.node.node_id} has no gate"
            raise Rejected(Reason.OWNER_STILL_LIVE, detail=detail, session_id=self.session_id)
        if record is not None and (refusal := self.why_too_early(record)):
            raise refusal

    def _has_reported_no_gate(self) -> bool:
        report = GatewayReport.read(self.runtime.machine.table, self.node.node_id)
        return report.is_from(self.runtime.incarnation) and not report.has_gate

    def why_too_early(self, record: SessionRecord) -> Rejected | None:
        """Return why the session can be neither bound nor taken yet, or None."""
        machine = self.runtime.machine
        me = self.node.node_id
        now_ms = self.now_ms()
        hold = hold_of(machine, me, record, now_ms)
        if hold is not None and (record.state == TERMINATED or hold.reason is not Reason.OWNER_STILL_LIVE):
            return Rejected(hold.reason, to_session(record), detail=advice(hold))
        if not self.runtime.departures.allows(record.session_id, Act.SERVE):
            # The node would not act for a new binding, and its version would make the cluster reject the operation in
            # progress.
            detail = f"{me} is currently releasing the session"
            return Rejected(Reason.SESSION_FROZEN, to_session(record), detail=detail)
        if record.state == TERMINATED:
            reason = None if has_stopped(record, now_ms, machine.jumped_ms) else Reason.OWNER_STILL_LIVE
        else:
            reason = standing(machine, record, now_ms)  # The sweep has to end it first.
            if reason is None and record.owner == me and (own := machine.nodes.get(me)) is not None:
                is_leaving = record.state == FROZEN and not record.transferred
                reason = Reason.SESSION_FROZEN if is_leaving else succession(own, record, now_ms)
        return None if reason is None else Rejected(reason, to_session(record))


def _reports_termination(refusal: Refusal) -> bool:
    """Return whether the session has ended and has not been revived."""
    if not isinstance(refusal, Rejected):
        return False
    is_gone = refusal.session is None or refusal.session.state is SessionState.TERMINATED
    return refusal.reason is Reason.SESSION_TERMINATED and is_gone
