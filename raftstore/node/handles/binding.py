"""The steps with which a login, a reconnect and an arrival begin and end: the previous handle goes, and the next opens.

**One call binds at most once.** Each operation gets all of the call's remaining time, and the node itself resends it to
a new leader. The call therefore retries only operations that were definitely refused. It ends with the first operation
that binds the session, or whose outcome is unknown.
"""

from collections import Counter
from typing import TYPE_CHECKING, override

from raftstore.core.proposals import Request
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.host.handle import REPLACED, BaseHandle
from raftstore.node.calls.call import Other, Pause, Steps
from raftstore.node.calls.call_time import CallTime
from raftstore.node.handles.entries import HandleEntry
from raftstore.node.handles.host_call import HostCall
from raftstore.node.handles.writes import is_same_binding
from raftstore.node.requests.overload import why_not_taken
from raftstore.node.serving.departures import Act
from raftstore.ownership import TERMINATED, SessionRecord, to_session
from raftstore.types import Binding, Reason

if TYPE_CHECKING:
    from raftstore.node.handles.holder import HandleHolder

# How many logins and reconnects may be in progress for one session, and as many claims. More get OVERLOADED.
SESSION_CALLS_MAX = 16


class BindingCall(HostCall[BaseHandle]):
    """One call that ends with a handle. `ttl_ms` is what its caller has asked for."""

    is_claim = False
    entry: HandleEntry | None = None  # of its handle
    _counted_in: Counter[str] | None = None

    def __init__(
        self, holder: HandleHolder, session_id: str, time: CallTime, binding: Binding | None, ttl_ms: int | None
    ) -> None:
        super().__init__(holder.node, holder.registry, holder, session_id, time)
        self.holder = holder
        self.binding = binding
        self.ttl_ms = ttl_ms

    @override
    def admit(self) -> None:
        registry, holder, session_id = self.registry, self.holder, self.session_id
        calls = registry.claims_by_session if self.is_claim else registry.calls_by_session
        if holder.calls >= self.runtime.config.limits.pending_ops_max:
            detail = f"{holder.calls} logins and reconnects are in progress; try again, or raise limits.pending_ops_max"
            raise Unavailable(Reason.OVERLOADED, detail)
        count = calls.get(session_id, 0)
        if count >= SESSION_CALLS_MAX:
            detail = f"{SESSION_CALLS_MAX} calls for session {session_id} are in progress; let its client back off"
            raise Unavailable(Reason.OVERLOADED, detail)
        holder.calls += 1
        calls[session_id] = count + 1
        self._counted_in = calls

    @override
    def note_end(self, outcome: BaseHandle | BaseException) -> None:
        super().note_end(outcome)
        if (calls := self._counted_in) is None:
            return
        self.holder.calls -= 1
        if (others := calls.pop(self.session_id) - 1) > 0:
            calls[self.session_id] = others
        if self.entry is None and isinstance(outcome, (Rejected, OutcomeUnknown)) and self.binding is not None:
            self.registry.refusals.note(self.session_id, self.binding, outcome.reason)

    @override
    def abandon(self) -> None:
        if self.entry is not None:
            self.registry.writes.drop(self.entry)

    def check_takes_sessions(self) -> None:
        """Refuse early, so that no client is interrupted for a session that this node could not accept."""
        core = self.runtime.core
        if refusal := core.why_not_taken():
            raise refusal
        me = core.replica.machine.nodes.get(self.node.node_id)
        if me is not None and me.draining:
            record = self.record()
            session = None if record is None or record.state == TERMINATED else to_session(record)
            detail = f"{me.node_id} is being drained; try another node"
            raise Rejected(Reason.NODE_DRAINING, session, detail=detail, session_id=self.session_id)

    # --- the previous handle ------------------------------------------------------------------------------------------
    def has_previous(self) -> bool:
        """Return whether a previous handle of the session is unreleased, or still writing."""
        registry, session_id = self.registry, self.session_id
        return registry.releases.must_release(session_id) or bool(registry.pending_writes.in_flight(session_id))

    def release_previous(self, request: Request | None) -> Steps[None]:
        """End the previous handle, and let it finish, unless the node would refuse this request anyway.

        That includes its write in flight. Otherwise a handle that saves steadily would win every race for the version.
        """
        registry, session_id = self.registry, self.session_id
        if refusal := why_not_taken(self.runtime.core, request):
            raise refusal
        self.has_begun |= registry.end(session_id, REPLACED)
        try:
            yield Other(registry.releases.release(session_id, self.time.left_ms))
        except Exception as problem:
            raise self.runtime.releaser.failure(session_id, problem) from None
        if registry.pending_writes.in_flight(session_id):
            yield Other(registry.pending_writes.wait(session_id, self.time.left_ms))
        if registry.pending_writes.in_flight(session_id):
            raise self.still_writing()

    def still_writing(self) -> Rejected:
        """Return the obstacle for a session whose previous handle has a write in flight."""
        detail = "its previous handle is still writing"
        return Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=self.session_id)

    # --- the next one -------------------------------------------------------------------------------------------------
    def open_handle(self, bound: SessionRecord) -> Steps[BaseHandle]:
        """Open a live handle for this binding, once `owns` is true and no caller of `promise` can serve the session.

        The node may have lost its lease while the binding was in flight.
        """
        runtime, session_id = self.runtime, self.session_id
        core, promises = runtime.core, runtime.promises
        self.is_last_attempt = True
        promises.withheld.add(session_id)
        try:
            if promises.is_running(session_id):
                yield Other(promises.outlast(session_id, self.time.until_ns))
            while not core.is_stopping and (record := self.record()) is not None:
                if record is not bound and not is_same_binding(record, bound):
                    break
                if (
                    session_id not in core.owned
                    and core.lease.may_act
                    and runtime.departures.allows(session_id, Act.SERVE)
                ):
                    core.replica.confirm(record)  # lease_regained.py explains why this is safe.
                if core.owned.owns(session_id, record.epoch) and self.may_open():
                    self.entry = self.registry.open(record, self.holder, self.ttl_ms)
                    return self.entry.handle
                if self.time.is_over:
                    break
                yield Pause(None)
        finally:
            promises.withheld.discard(session_id)
        reason = Reason.NODE_STOPPING if core.is_stopping else Reason.LEASE_LOST
        raise OutcomeUnknown(runtime.op_id(0), reason, session_id, session=to_session(bound))

    def may_open(self) -> bool:
        """Return whether nothing else serves the session here, and no write of an earlier handle can still commit."""
        is_promised = self.runtime.promises.is_running(self.session_id)
        return not is_promised and not self.registry.pending_writes.may_commit(self.session_id)
