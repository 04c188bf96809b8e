"""Opens a handle for a session that has arrived at this node without a call, as after a drain or a takeover.

No client retries such a binding. So if it is committed late, the node does not detach the session, as it would after a
login. It binds the session again, and then calls `on_arrival`.
"""

from typing import TYPE_CHECKING, override

from raftstore.errors import Rejected
from raftstore.host.handle import REPLACED, BaseHandle
from raftstore.node.calls.call import LOCK, Commit, Other, Steps
from raftstore.node.calls.call_time import CallTime
from raftstore.node.handles.binding import BindingCall
from raftstore.node.handles.reconciler import Step
from raftstore.ownership import ATTACHED, SessionRecord
from raftstore.ownership.records import FROZEN, to_binding
from raftstore.protocol import ops
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.node.handles.holder import HandleHolder


class Adoption(BindingCall):
    """Binds a session that has arrived, or has come back, to its client's last address."""

    rank = None  # The backlog of arrivals has its own bound, and must not lose a session to a timeout.

    def __init__(self, holder: HandleHolder, session_id: str, time: CallTime) -> None:
        super().__init__(holder, session_id, time, None, None)

    @override
    def attempt(self) -> Steps[BaseHandle]:
        registry, session_id = self.registry, self.session_id
        self.checked_record()
        yield LOCK

        while True:
            record = self.checked_record()
            assert record is not None
            self.check_not_too_early(record)
            if not registry.releases.is_in_the_way(session_id, self.holder):
                break
            registry.end(session_id, REPLACED)
            yield Other(registry.releases.release_for(self.holder, session_id, self.time.left_ms))
        if registry.pending_writes.in_flight(session_id):
            raise self.still_writing()

        needs_epoch = registry.reconciler.needs_new_epoch(record)
        if record.state != ATTACHED or needs_epoch or registry.pending_writes.may_commit(session_id):
            op = ops.resume if record.state == FROZEN else ops.reattach
            request = self.request(op, record.state_version, to_binding(record.binding))
            request.additions = op.adding(ops.NEW_EPOCH) if needs_epoch else ()
            request.has_priority = request.is_own_version = True
            record = yield Commit(request)
            self.has_begun = True
        return (yield from self.open_handle(record))

    @override
    def admit(self) -> None:
        """It has no caller, and so counts toward no caller's limit."""

    @override
    def check(self, record: SessionRecord | None) -> None:
        if self.registry.reconciler.step_under_lock(self.session_id) is not Step.OFFER:
            raise NothingToAdopt

    @override
    def may_open(self) -> bool:
        """Return whether the new handle may be opened.

        The previous handle may have had a logout, a last value or a release while the binding was in flight.
        """
        if self.registry.index.why_closed(self.session_id) is not None:
            raise NothingToAdopt
        if self.registry.releases.is_in_the_way(self.session_id, self.holder):
            detail = "its previous handle is being released"
            raise Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=self.session_id)
        if not super().may_open():  # The next offer makes another binding, which settles that write.
            raise self.still_writing()
        return True


class NothingToAdopt(Exception):  # noqa: N818 - an outcome, not a failure
    """The session has a handle, has moved on or has ended, or its client has left."""
