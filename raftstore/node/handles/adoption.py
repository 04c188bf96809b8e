"""Opens a handle for a session that has arrived at this node without a call, as after a drain or a takeover."""

from typing import TYPE_CHECKING, override

from raftstore.core.hand_over_messages import HandOverRequest, Released
from raftstore.core.proposals import Request
from raftstore.errors import Rejected
from raftstore.host.handle import REPLACED
from raftstore.node.handles.binder import Binder
from raftstore.node.handles.reconciler import Step
from raftstore.ownership import ATTACHED, SessionRecord
from raftstore.ownership.records import FROZEN, to_binding
from raftstore.protocol import ops
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.node.handles.holder import HandleHolder


class Adoption(Binder):
    """Binds a session that has arrived, or has come back, to its client's last address."""

    def __init__(self, holder: HandleHolder, session_id: str) -> None:
        super().__init__(holder, HandOverRequest(session_id, None))

    @override
    async def _take_slot(self) -> None:
        """Take no slot. The backlog of arrivals has its own bound, and must not lose a session to a timeout."""

    @override
    async def _first_read(self) -> None:
        self._check(self._record())

    @override
    def _taking(self, record: SessionRecord, release: Released) -> Request:
        raise NothingToAdopt

    @override
    def _check(self, record: SessionRecord | None) -> None:
        if self._registry.reconciler.step_under_lock(self._session_id) is not Step.OFFER:
            raise NothingToAdopt

    @override
    async def _step_here(self, record: SessionRecord | None) -> SessionRecord | None:
        assert record is not None
        if self._registry.releases.is_in_the_way(self._session_id, self._holder):
            self._registry.end(self._session_id, REPLACED)
            await self._registry.releases.release_for(self._holder, self._session_id, self._left_ms())
            return None
        pending_writes = self._registry.pending_writes
        if pending_writes.in_flight(self._session_id):
            raise self._still_writing()
        needs_epoch = self._registry.reconciler.needs_new_epoch(record)
        if record.state == ATTACHED and not needs_epoch and not pending_writes.may_commit(self._session_id):
            return record
        op = ops.resume if record.state == FROZEN else ops.reattach
        request = self._request(op, record.state_version, to_binding(record.binding))
        request.additions = op.adding(ops.NEW_EPOCH) if needs_epoch else ()
        request.has_priority = True
        request.is_own_version = True
        return await self._commit(request)

    @override
    def _may_open(self) -> bool:
        """Return whether the new handle may be opened.

        The previous handle may have had a logout, a last value or a release while the binding was in flight.
        """
        if self._registry.index.why_closed(self._session_id) is not None:
            raise NothingToAdopt
        if self._registry.releases.is_in_the_way(self._session_id, self._holder):
            detail = "its previous handle is being released"
            raise Rejected(Reason.SESSION_FROZEN, detail=detail, session_id=self._session_id)
        if not super()._may_open():  # The next offer makes another binding, which settles that write.
            raise self._still_writing()
        return True


class NothingToAdopt(Exception):  # noqa: N818 - an outcome, not a failure
    """The session has a handle, has moved on or has ended, or its client has left."""
