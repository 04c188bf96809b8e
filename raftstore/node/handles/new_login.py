"""The usual login, that of an id which this replica does not know: one operation and one handle, without a read.

**It adds no way to own a session.** A stale replica is harmless, because the machine refuses to create an id that
exists, and that refusal has no effect. The handle is opened as for any other call: in the session's turn, while the
session still has this binding, and only while `owns` is true.

Anything unusual goes to `Login`, which reads first. So a node that knows that it has no majority still refuses. One
that does not know it yet has proposed the operation, and raises OutcomeUnknown once it does (`HandleWrites.tick`).

This is a coroutine, although callbacks would save a task and about a tenth of the time. A worker's handle must be
opened in the step that answers its call, or its end could be announced first.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raftstore.core.proposals import Request
from raftstore.errors import Rejected, Unavailable
from raftstore.host.slots import Rank, Slot
from raftstore.node.handles.binder import Login
from raftstore.node.handles.entries import HandleEntry
from raftstore.node.handles.timeouts import CallTime
from raftstore.node.handles.writes import is_transient

if TYPE_CHECKING:
    from raftstore.node.handles.holder import HandleHolder


class NewLogin:
    """One login. `request` creates the session, and `make_login` returns the ordinary steps for the same call."""

    __slots__ = ("_entry", "_holder", "_is_abandoned", "_make_login", "_request", "_time", "is_claim")

    def __init__(
        self, holder: HandleHolder, request: Request, time: CallTime, make_login: Callable[[], Login], is_claim: bool
    ) -> None:
        self._holder = holder
        self._request = request
        self._time = time
        self._make_login = make_login
        self.is_claim = is_claim
        self._entry: HandleEntry | None = None
        self._is_abandoned = False

    def abandon(self) -> None:
        """Close the handle, now or as soon as it exists, because the caller was cancelled and will never get it."""
        self._is_abandoned = True
        if self._entry is not None:
            self._holder.bindings.writes.drop(self._entry)

    async def run(self, timeout_ms: int) -> HandleEntry:
        """Return the entry of the new handle, or raise what `Login` would."""
        session_id = self._request.fields[0]
        entry = None
        if self._is_usual(session_id):
            slot = Slot(self._holder.bindings.slots)
            try:
                if slot.take_if_free(Rank.BIND) or await self._is_usual_after_queue(session_id, slot, timeout_ms):
                    entry = await self._create(session_id, slot)
            finally:
                slot.give_back()
        self._entry = entry or await self._make_login().run(self._time.left_ms)
        if self._is_abandoned:
            self.abandon()
        return self._entry

    def _is_usual(self, session_id: str) -> bool:
        bindings = self._holder.bindings
        runtime = bindings.runtime
        if session_id in runtime.machine.sessions or runtime.turns.is_in_use(session_id):
            return False
        has_previous = session_id in bindings.index.unreleased or bindings.undecided.in_flight(session_id)
        if has_previous or runtime.gateway.lacks_gate:
            return False
        return self._holder.is_ready and runtime.core.why_not_taken() is None

    async def _is_usual_after_queue(self, session_id: str, slot: Slot, timeout_ms: int) -> bool:
        try:
            await self._holder.queue_for(slot, timeout_ms, Rank.BIND)
        except Unavailable as refusal:
            self._holder.bindings.runtime.count_refusal(refusal.reason)
            raise
        return self._is_usual(session_id)

    async def _create(self, session_id: str, slot: Slot) -> HandleEntry | None:
        """Return the entry, or None if nothing has happened and the ordinary steps may succeed."""
        bindings = self._holder.bindings
        runtime = bindings.runtime
        if not runtime.turns.take_if_free(session_id):
            return None
        try:
            self._request.timeout_ms = self._time.left_ms
            try:
                bound = await bindings.writes.commit(self._request)
            except (Rejected, Unavailable) as refusal:
                if is_transient(runtime, refusal):
                    return None
                raise
            is_current = runtime.machine.sessions.get(session_id) == bound and not runtime.core.is_stopping
            is_free = is_current and not runtime.promises.is_running(session_id)
            if is_free and runtime.owned.owns(session_id, bound.epoch):
                return bindings.open(bound, self._holder, self._request.field("ttl_ms"))
            slot.give_back()
            return await self._make_login().wait_for_handle(bound, self._time.left_ms)
        finally:
            runtime.turns.give_back(session_id)
