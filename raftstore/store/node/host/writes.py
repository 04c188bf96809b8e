"""The writes that a handle makes to its session: save, close and logout. Each write expects the current version.

A write is proposed only while the session still has the handle's binding. A newer binding that is committed first
increases the version, so a write from an old handle never affects it.

**Order.** A handle's writes take turns (write_queue.py), and a write is retried only during its turn. One that was
cancelled or has timed out may still be undecided when the next is proposed. It expects the same version as that one or
an older one, so it either commits first, or never. undecided.py extends that to the session's next handle.

**Logout.** It counts if the handle was true when the program called it, whatever has ended the handle since. Until the
session is bound or moved, it can be repeated, and the session is not offered to `on_arrival`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import count
from operator import attrgetter
from typing import TYPE_CHECKING, Any

from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.protocol import ops
from raftstore.store.core.proposals import Answer, Request, Ticket
from raftstore.store.node.host.handles import DETACHED, LOGOUT, BaseHandle
from raftstore.store.node.host.notes import Notes
from raftstore.store.node.host.running_release import refuse_inside_release
from raftstore.store.node.host.sleepers import may_recover
from raftstore.store.node.host.timeouts import CallTime
from raftstore.store.node.host.write_queue import Save, WriteQueue
from raftstore.store.node.intake.bridge import settle
from raftstore.store.node.intake.session_lists import living
from raftstore.store.node.moves.fetch import TRANSIENT
from raftstore.store.node.serving.releases import WRITES
from raftstore.store.node.serving.serving_node import ServingNode
from raftstore.store.ownership import ATTACHED, TERMINATED, SessionRecord, to_session
from raftstore.store.ownership.records import RECOVERING, lease_length_ms
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.host.bindings import Bindings

HANDLE_SAVES_MAX = 4_096  # How many saves of one handle may be in progress. The next one is refused with OVERLOADED.

_VALUE = ops.Value()
_CHANGED_BY_WRITES = ("state_version", "expires_at_ms", "value")
_fields_of_binding = attrgetter(*(name for name in SessionRecord._fields if name not in _CHANGED_BY_WRITES))

Find = Callable[[BaseHandle], SessionRecord | None]  # returns the session if the handle may still write to it


def is_transient(runtime: ServingNode, refusal: Rejected | Unavailable) -> bool:
    """Return whether a call should try again. A node that is cut off from the majority refuses immediately."""
    if isinstance(refusal, Rejected):
        return refusal.reason in TRANSIENT or refusal.reason in (Reason.NODE_NOT_LIVE, Reason.REQUEST_EXPIRED)
    return may_recover(runtime, refusal)


def may_succeed_later(runtime: ServingNode, refusal: Rejected | Unavailable) -> bool:
    """Return whether a handle's write is worth another attempt."""
    is_over = refusal.reason in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED)
    return not is_over and is_transient(runtime, refusal)


def is_same_binding(record: SessionRecord, bound: SessionRecord) -> bool:
    """Return whether the session is still bound as `bound` shows. Its value and its TTL may have changed."""
    return record.state == ATTACHED and _fields_of_binding(record) == _fields_of_binding(bound)


def _queue_of(handle: BaseHandle) -> WriteQueue:
    if handle._queue is None:
        handle._queue = WriteQueue()
    return handle._queue


class HandleWrites:
    """The writes of one node. Any loop may await `save`, `logout` and `close`. The rest runs on the node's loop."""

    def __init__(self, bindings: Bindings) -> None:
        self._bindings = bindings
        self._runtime = bindings.runtime
        self._leaving: dict[str, BaseHandle] = {}  # closed or logged out, until the cluster has decided
        # The node remembers a handle only while it exists. One whose logout has failed must outlive its holder.
        self._logouts: Notes[BaseHandle] = Notes(lambda _, handle: self.can_log_out(handle))

    def is_leaving(self, session_id: str) -> bool:
        """Return whether the program is currently closing a handle of this session, or logging it out."""
        return session_id in self._leaving

    def can_log_out(self, handle: BaseHandle) -> bool:
        """Return whether this handle's logout was called in time, and the session has not been bound or moved since."""
        is_newest = self._bindings.newest(handle.session_id) is handle
        return handle._is_logout_called and is_newest and self._own_record_of(handle) is not None

    def has_open_logout(self, session_id: str) -> bool:
        """Return whether the program wants to end this session, and has not succeeded yet."""
        handle = self._bindings.newest(session_id)
        return handle is not None and self.can_log_out(handle)

    def tick(self) -> None:
        """Forget the logouts that can no longer be repeated. Call this periodically."""
        self._logouts.prune()

    def default_timeout_ms(self) -> int:
        """Return the timeout of a host's calls. It outlasts the lease of a dead owner. Any thread may call this."""
        timing = self._runtime.config.timing
        return min(lease_length_ms(self._runtime.machine.params) + 2 * timing.op_timeout_ms, timing.op_timeout_max_ms)

    def _time(self, timeout_ms: int | None = None) -> CallTime:
        return CallTime(self._bindings.node, timeout_ms, self.default_timeout_ms)

    # --- the program's calls ---------------------------------------------------------------------------------------
    async def save(self, handle: BaseHandle, value: bytes, timeout_ms: int | None) -> None:
        """Replace the value of the handle's session."""
        _VALUE.validate(value)
        time = self._time(timeout_ms)
        await time.write(self._save(handle, value, time), handle.session_id)

    async def logout(self, handle: BaseHandle, timeout_ms: int | None) -> None:
        """End the handle's session, or try again to end it."""
        time = self._time(timeout_ms)
        if handle:
            handle._is_logout_called = True
        elif handle._is_logout_called:
            await refuse_inside_release(self._runtime.dispatcher, handle.session_id, Reason.OWNERSHIP_CONFLICT)
        await self._run_last(handle, LOGOUT, self._logout(handle, time), time)

    async def close(self, handle: BaseHandle) -> None:
        """Detach the handle's session, now or in the background."""
        if handle.reason is None:
            with suppress(RaftstoreError):
                time = self._time(self._runtime.config.timing.op_timeout_ms)
                await self._run_last(handle, DETACHED, self._close(handle, time), time)

    async def _run_last(
        self, handle: BaseHandle, reason: str, work: Coroutine[object, None, None], time: CallTime
    ) -> None:
        """Run the call that ends a handle. It is false afterwards, even if the node's loop has not seen the call."""
        try:
            await time.write(work, handle.session_id)
        except (OutcomeUnknown, asyncio.CancelledError):
            if handle:
                handle._end(reason)
            self._runtime.post(partial(self._abandon, handle))
            raise

    async def _save(self, handle: BaseHandle, value: bytes, time: CallTime) -> None:
        if handle._last_value is not None or not (handle or self._bindings.unreleased.is_releasing(handle)):
            raise self._has_ended(handle)
        queue = _queue_of(handle)
        if queue.saves >= HANDLE_SAVES_MAX:
            self._runtime.count_refusal(Reason.OVERLOADED)
            raise Unavailable(Reason.OVERLOADED, f"this handle has {HANDLE_SAVES_MAX} saves in progress; try again")
        await queue.save(Save(value, time), partial(self._write_save, handle))

    async def _write_save(self, handle: BaseHandle, save: Save) -> None:
        attempts = count()

        def find(handle: BaseHandle) -> SessionRecord | None:
            if next(attempts):
                _queue_of(handle).give_way()
            return None if save.answer.cancelled() else self._record_for_save(handle)

        await self._write(handle, ops.set_value, (save.value,), save.time, find)

    async def _close(self, handle: BaseHandle, time: CallTime) -> None:
        if handle:
            self._bindings.end(handle.session_id, DETACHED)
            await self._leave(handle, ops.detach, (DETACHED,), time, self._record_of)

    async def _logout(self, handle: BaseHandle, time: CallTime) -> None:
        async with _queue_of(handle).logouts.take(time):
            if not self.can_log_out(handle):
                raise self._has_ended(handle)
            self._bindings.end(handle.session_id, LOGOUT)
            self._logouts.put(handle.session_id, handle)
            try:
                await self._leave(handle, ops.terminate, (LOGOUT, False), time, self._record_for_logout)
            finally:
                self._logouts.review(handle.session_id)

    async def _leave(
        self, handle: BaseHandle, op: ops.Operation, fields: tuple[Any, ...], time: CallTime, find: Find
    ) -> None:
        session_id = handle.session_id
        self._leaving[session_id] = handle
        try:
            if handle._queue is not None:
                async with handle._queue.turns.take(time):
                    pass  # The earlier saves are done. Keeping the turn would block those of `on_release`.
            await self._write(handle, op, fields, time, find)
        except BaseException:
            self.drop(handle)
            raise
        finally:
            if self._leaving.get(session_id) is handle:
                del self._leaving[session_id]

    def _abandon(self, handle: BaseHandle) -> None:
        """Clean up after a close or a logout whose caller has given up before the node began it."""
        session_id = handle.session_id
        if self.can_log_out(handle) and self._logouts.get(session_id) is not handle:
            self._logouts.put(session_id, handle)
            self.drop(handle)
        elif self._bindings.current(session_id) is handle:
            self.drop(handle)

    def _has_ended(self, handle: BaseHandle) -> Rejected:
        record = self._runtime.machine.sessions.get(handle.session_id)
        lives = record is not None and record.created_at_ms == handle.session.created_at_ms
        session = to_session(record) if record is not None and lives else None
        has_ended = session is None or session.state == TERMINATED
        reason = Reason.SESSION_TERMINATED if has_ended else Reason.OWNERSHIP_CONFLICT
        detail = f"the handle has ended ({handle.reason or 'the node may not act for the session'})"
        return Rejected(reason, session, detail=detail, session_id=handle.session_id)

    # --- the node's own writes -------------------------------------------------------------------------------------
    async def renew(self, handle: BaseHandle, ttl_ms: int) -> None:
        """Renew the session's TTL, unless that would move its expiry earlier."""
        time = self._time()
        async with _queue_of(handle).turns.take(time):
            await self._write(handle, ops.renew, (ttl_ms,), time, self._record_of)

    async def save_last_value(self, handle: BaseHandle, timeout_ms: int) -> None:
        """Save what the handle's `on_release` has returned. Raises Rejected if the session has changed since."""
        time = self._time(timeout_ms)
        async with _queue_of(handle).turns.take(time):
            await self._write(handle, ops.set_value, (handle._last_value,), time, self._record_for_last_value)

    async def detach(self, handle: BaseHandle, reason: str) -> None:
        """Detach the session of a handle that has ended."""
        await self._write(handle, ops.detach, (reason,), self._time(), self._record_of)

    def drop(self, handle: BaseHandle, reason: str = DETACHED) -> None:
        """End a handle that the program does not want, and detach its session in the background."""
        record = self._record_of(handle)
        if record is not None:
            self._bindings.end(handle.session_id, reason)
            self.detach_later(record, reason)

    def detach_later(self, record: SessionRecord, reason: str) -> None:
        """Stop acting for a binding that has no live handle, and detach its session in the background."""
        if self._runtime.owned.strike(record.session_id, reason):
            self._runtime.fenced([(record.session_id, record.epoch)], reason)
        self._runtime.comeback.note_late(record)
        self._bindings.review.note_unwanted(record.session_id, reason)
        self._runtime.core.replica.detach_later(record, reason)

    # --- which state of the session a write may change -------------------------------------------------------------
    def _record_of(self, handle: BaseHandle) -> SessionRecord | None:
        """Return the session if it still has this handle's binding, and no newer handle."""
        record = self._runtime.machine.sessions.get(handle.session_id)
        is_newest = self._bindings.current(handle.session_id) in (None, handle)
        return record if is_newest and record is not None and is_same_binding(record, handle._record) else None

    def _detached_record_of(self, handle: BaseHandle) -> SessionRecord | None:
        """Return the session if it is detached, and still has the handle's life and owner."""
        record = self._own_record_of(handle)
        return record if record is not None and record.state == RECOVERING else None

    def _own_record_of(self, handle: BaseHandle) -> SessionRecord | None:
        record, bound = living(self._runtime, handle.session_id, self._runtime.node_id), handle._record
        is_same = record is not None and (record.created_at_ms, record.epoch) == (bound.created_at_ms, bound.epoch)
        return record if is_same else None

    def _record_for_save(self, handle: BaseHandle) -> SessionRecord | None:
        """Saves that were called before a close keep their place. Otherwise a last value overtakes those that wait."""
        if handle or self._leaving.get(handle.session_id) is handle:
            return self._record_of(handle) or self._record_in_release(handle)
        return self._record_in_release(handle) if handle._last_value is None else None

    def _record_in_release(self, handle: BaseHandle) -> SessionRecord | None:
        """The host releases a handle before it opens the next, so there was no other handle in between."""
        if not self._bindings.unreleased.is_releasing(handle):
            return None
        return self._record_of(handle) or self._detached_record_of(handle)

    def _record_for_last_value(self, handle: BaseHandle) -> SessionRecord | None:
        record = self._record_in_release(handle)
        if record is None or record.value == handle._value_at_end:
            return record
        return record if record.value in _queue_of(handle).values else None

    def _record_for_logout(self, handle: BaseHandle) -> SessionRecord | None:
        """A failed logout leaves the session detached, and so may a stall."""
        if not self.can_log_out(handle):
            return None
        return self._record_of(handle) or self._detached_record_of(handle)

    def _awaits_detach(self, handle: BaseHandle) -> bool:
        """Return whether a late commit has replaced the binding of a handle whose last value is still to be saved.

        That binding is not being served, and the node is about to detach it. The value can be saved after that.
        """
        record = self._own_record_of(handle)
        if record is None or not self._bindings.unreleased.is_releasing(handle):
            return False
        return record.state == ATTACHED and self._runtime.comeback.is_late(record)

    # --- one write -------------------------------------------------------------------------------------------------
    async def _write(
        self, handle: BaseHandle, op: ops.Operation, fields: tuple[Any, ...], time: CallTime, find: Find
    ) -> None:
        """Commit an operation at the current version of the session, for as long as `find` returns it."""
        for attempts in count():
            record = find(handle)
            if record is None and op is ops.set_value and self._awaits_detach(handle) and not time.is_over:
                await self._sleep(handle, attempts, time)
                continue
            if record is None:
                raise self._has_ended(handle)
            if op is ops.renew and not self._bindings.keep_alive.extends(record, fields[0]):
                handle.session = to_session(record)
                return
            try:
                written = await self.commit(self._request(handle, record, op, fields, time))
            except (Rejected, Unavailable) as refusal:
                if not may_succeed_later(self._runtime, refusal) or time.is_over:
                    raise
                await self._sleep(handle, attempts, time)
                continue
            if not op.gives_up:
                handle.session = to_session(written)
            return

    async def _sleep(self, handle: BaseHandle, attempts: int, time: CallTime) -> None:
        sleepers = self._bindings.sleepers
        await sleepers.sleep(handle.session_id, sleepers.blocker_of(None), attempts, time.left_ms)

    def _request(
        self, handle: BaseHandle, record: SessionRecord, op: ops.Operation, fields: tuple[Any, ...], time: CallTime
    ) -> Request:
        if op is ops.set_value:
            queue = _queue_of(handle)
            if record.state_version != queue.version:  # No write that expects an older version can still commit.
                queue.values &= {record.value}
                queue.version = record.state_version
            queue.values.add(fields[0])
        request = handle._holder.requests.make(op, (record.session_id, record.state_version, *fields), time.left_ms)
        request.is_upkeep = op is ops.renew
        request.is_in_release = handle.reason is not None and not op.gives_up
        request.is_own_version = True
        return request

    async def commit(self, request: Request) -> SessionRecord:
        """Execute one operation for the host, and return the resulting session."""
        runtime = self._runtime
        answer = await (runtime.give_up(request) if request.gives_up else self._propose(request))
        record: SessionRecord = answer.record
        return record

    async def _propose(self, request: Request) -> Answer:
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        ticket = Ticket(request, partial(settle, answered))
        proposal = self._submit(ticket, answered)
        return await (self._bindings.undecided.track(ticket, proposal) if request.op in WRITES else proposal)

    async def _submit(self, ticket: Ticket, answered: asyncio.Future[Answer]) -> Answer:
        runtime = self._runtime
        runtime.submit(ticket)
        try:
            answer = await answered
        except asyncio.CancelledError:
            runtime.caller_left(ticket)
            raise
        if not answer.decided or answer.reason is not None:
            raise runtime.error_of(ticket, answer)
        return answer
