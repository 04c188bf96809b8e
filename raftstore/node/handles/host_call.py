"""What the calls of hosts and workers share: they wait out elections and the leases of lost owners until they time out.

**A refusal has ended no handle,** unless a release has failed, or the call has lost a race. The log cannot show whether
an owner has ended one, so a call is refused only if each owner that it has asked has declined in time.
"""

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any, override

from raftstore.core.hand_over_messages import HandOverRequest, Released
from raftstore.core.proposals import Request
from raftstore.errors import Rejected, Unavailable
from raftstore.host.slots import Rank, Slot, may_queue_ms
from raftstore.node.calls.call import Call, Refusal, Room, Steps
from raftstore.node.calls.call_time import CallTime
from raftstore.node.calls.fetch import lease_left_ms
from raftstore.node.calls.node_api import NodeApi
from raftstore.node.handles.statistics import CallName
from raftstore.node.handles.writes import is_transient
from raftstore.ownership import SessionRecord, to_session
from raftstore.protocol import ops
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.node.handles.holder import HandleHolder
    from raftstore.node.handles.registry import HandleRegistry


class HostCall[T](Call[T]):
    """One call. `holder` is the host or worker that makes it, and is None only for `Node.end`."""

    name: CallName | None = None  # under which it is timed
    _owners_refusal: Rejected | None = None

    def __init__(
        self, node: NodeApi, registry: HandleRegistry, holder: HandleHolder | None, session_id: str, time: CallTime
    ) -> None:
        super().__init__(node, session_id, time)
        self.registry = registry
        self._holder = holder

    @override
    def obstacle_in(self, refusal: Refusal) -> Refusal | None:
        if isinstance(refusal, Unavailable):
            if not is_transient(self.runtime, refusal):
                return None
            return self.obstacle if self.obstacle is not None and self.time.is_nearly_over else refusal
        if refusal.reason is Reason.OWNERSHIP_CONFLICT and refusal is self.on_record and self.has_changed():
            # Coming second alone does not lose a race.
            refusal = Rejected(
                Reason.OWNER_STILL_LIVE, refusal.session, detail="another node has just taken the session"
            )
        elif not is_transient(self.runtime, refusal):
            return None
        refusal.retry_after_ms = self.retry_after_ms(self.seen)
        return refusal

    @override
    def may_have_begun(self) -> bool:
        return self.has_begun or self.fetch.may_have_released

    @override
    def queue_for(self, slot: Slot, left_ms: int, rank: Rank) -> Awaitable[None]:
        return slot.take(left_ms, rank) if self._holder is None else self._holder.queue_for(slot, left_ms, rank)

    @override
    def note_end(self, outcome: T | BaseException) -> None:
        self._owners_refusal = None
        if self.name is not None:
            problem = outcome if isinstance(outcome, BaseException) else None
            self.registry.statistics.record(self.name, problem, self.time.passed_ns)

    @override
    def ask_owner(self, record: SessionRecord, wanted: HandOverRequest) -> Steps[Released]:
        """Ask within the limit for that owner, whose lease must not wait behind thousands of hand-overs.

        A veto gives the same error as at the owner, because a client that is sent there would be refused again.
        """
        has_queued = yield Room(self.registry.driver.slots_by_owner[record.owner], self.queue_for)
        if has_queued and not lease_left_ms(self.runtime, record.owner):
            detail = "its owner was lost while the call waited"
            raise Rejected(Reason.OWNER_STILL_LIVE, to_session(record), detail=detail)
        if self._owners_refusal is not None and self._would_only_disconnect():
            raise self._owners_refusal
        try:
            release = yield from super().ask_owner(record, wanted)
        except Rejected as refusal:
            if self.fetch.was_vetoed:
                raise Unavailable(Reason.NOT_RELEASED, refusal.detail) from None
            self._owners_refusal = refusal
            raise
        self.leave_rooms()
        return release

    def _would_only_disconnect(self) -> bool:
        """Return whether too little time is left for a hand-over to succeed."""
        timeout_ms = self.time.timeout_ms
        return self.time.left_ms < timeout_ms - may_queue_ms(timeout_ms)

    def request(self, op: ops.Operation, *fields: Any) -> Request:
        """Return an operation on the session. Its fields come from the replica, or were validated with the call."""
        requests = self.node._requests
        request = Request(op, (self.session_id, *fields), None, requests.asked_by)
        request.has_priority = requests.has_priority
        return request
