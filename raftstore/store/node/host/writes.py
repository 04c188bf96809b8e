"""The writes that a handle makes to its session: save, close and logout. Each write expects the current version.

A write is proposed only while the session still has the handle's binding. A newer binding that is committed first
increases the version, so a write from an old handle never affects it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

from raftstore import ops
from raftstore.errors import RaftstoreError, Rejected, Unavailable
from raftstore.store.core.proposals import Answer, Request, Ticket
from raftstore.store.node.bridge import settle
from raftstore.store.node.claim import AGAIN_S
from raftstore.store.node.fetch import TRANSIENT
from raftstore.store.node.host.handles import BaseHandle
from raftstore.store.node.session_lists import living
from raftstore.store.ownership import ATTACHED, TERMINATED, SessionRecord, to_session
from raftstore.store.ownership.records import RECOVERING, lease_length_ms
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.host.bindings import Bindings
    from raftstore.store.node.runtime import Runtime

_VALUE = ops.Value()


def is_transient(runtime: Runtime, refusal: Rejected | Unavailable) -> bool:
    """Return whether a call should try again. A node that is cut off from the majority refuses immediately."""
    if isinstance(refusal, Rejected):
        return refusal.reason in TRANSIENT or refusal.reason in (Reason.NODE_NOT_LIVE, Reason.REQUEST_EXPIRED)
    core = runtime.core
    may_recover = core.raft.sees_majority() and not core.is_witness and not core.is_stopping
    return may_recover and refusal.reason in (Reason.NO_QUORUM, Reason.LEASE_LOST)


def may_succeed_later(runtime: Runtime, refusal: Rejected | Unavailable) -> bool:
    """Return whether a handle's write is worth another attempt."""
    is_over = refusal.reason in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED)
    return not is_over and is_transient(runtime, refusal)


def is_same_binding(record: SessionRecord, bound: SessionRecord) -> bool:
    """Return whether the session is still bound as `bound` shows. Its value and its TTL may have changed."""
    unchanged = record._replace(state_version=bound.state_version, expires_at_ms=bound.expires_at_ms, value=bound.value)
    return record.state == ATTACHED and unchanged == bound


class HandleWrites:
    """The writes of one node. Any loop may await `save`, `logout` and `close`. The rest runs on the node's loop."""

    def __init__(self, bindings: Bindings) -> None:
        self._bindings = bindings
        self._runtime = bindings.runtime
        self._leaving: dict[str, BaseHandle] = {}  # closed or logged out, until the cluster has decided

    def is_leaving(self, session_id: str) -> bool:
        """Return whether the program is currently closing a handle of this session, or logging it out."""
        return session_id in self._leaving

    def default_timeout_ms(self) -> int:
        """Return the timeout of a host's calls. It outlasts the lease of a dead owner. Any thread may call this."""
        timing = self._runtime.config.timing
        return min(lease_length_ms(self._runtime.machine.params) + 2 * timing.op_timeout_ms, timing.op_timeout_max_ms)

    async def save(self, handle: BaseHandle, value: bytes, timeout_ms: int | None) -> None:
        """Replace the value of the handle's session."""
        _VALUE.validate(value)
        await self._run(self._save, handle, value, self.checked_timeout(timeout_ms))

    async def logout(self, handle: BaseHandle, timeout_ms: int | None) -> None:
        """End the handle's session."""
        await self._run(self._leave, handle, ops.terminate, ("LOGOUT", False), self.checked_timeout(timeout_ms))

    async def close(self, handle: BaseHandle) -> None:
        """Detach the handle's session, now or in the background."""
        if handle.reason is None:
            with suppress(RaftstoreError):
                timeout_ms = self._runtime.config.timing.op_timeout_ms
                await self._run(self._leave, handle, ops.detach, ("DETACHED",), timeout_ms)

    def checked_timeout(self, timeout_ms: int | None) -> int:
        """Return a caller's timeout or the default. Raises Unavailable if the node is not running. Thread-safe."""
        self._bindings.requests.timeout_ms.validate(timeout_ms)
        self._bindings.node._opened()
        return timeout_ms or self.default_timeout_ms()

    async def _run(self, work: Callable[..., Any], *arguments: object) -> None:
        self._bindings.node._opened()
        await self._bindings.node._bridge.run(work(*arguments))

    async def _save(self, handle: BaseHandle, value: bytes, timeout_ms: int) -> None:
        if not self._bindings.unreleased.is_releasing(handle):
            self._check_live(handle)
        await self.write(handle, ops.set_value, (value,), timeout_ms)

    def _check_live(self, handle: BaseHandle) -> None:
        if not handle:
            raise self._has_ended(handle)

    def _has_ended(self, handle: BaseHandle) -> Rejected:
        record = self._runtime.machine.sessions.get(handle.session_id)
        lives = record is not None and record.created_at_ms == handle.session.created_at_ms
        session = to_session(record) if record is not None and lives else None
        has_ended = session is None or session.state == TERMINATED
        reason = Reason.SESSION_TERMINATED if has_ended else Reason.OWNERSHIP_CONFLICT
        detail = f"the handle has ended ({handle.reason or 'the node may not act for the session'})"
        return Rejected(reason, session, detail=detail, session_id=handle.session_id)

    async def _leave(self, handle: BaseHandle, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int) -> None:
        session_id = handle.session_id
        self._check_live(handle)
        self._bindings.end(session_id, fields[0])
        self._leaving[session_id] = handle
        try:
            await self.write(handle, op, fields, timeout_ms)
        except BaseException:
            self.drop(handle)
            raise
        finally:
            if self._leaving.get(session_id) is handle:
                del self._leaving[session_id]

    def drop(self, handle: BaseHandle, reason: str = "DETACHED") -> None:
        """End a handle that the program does not want, and detach its session in the background."""
        record = self._record_of(handle)
        if record is not None:
            self._bindings.end(handle.session_id, reason)
            self.detach_later(record, reason)

    def detach_later(self, record: SessionRecord, reason: str) -> None:
        """Stop acting for a binding that has no live handle, and detach its session in the background."""
        if self._runtime.owned.strike(record.session_id):
            self._runtime.fenced([(record.session_id, record.epoch)], reason)
        self._runtime.comeback.note_late(record)
        self._runtime.core.replica.detach_later(record, reason)

    def _record_of(self, handle: BaseHandle) -> SessionRecord | None:
        """Return the session if it still has this handle's binding, and no newer handle."""
        record = self._runtime.machine.sessions.get(handle.session_id)
        is_newest = self._bindings.current(handle.session_id) in (None, handle)
        return record if is_newest and record is not None and is_same_binding(record, handle._record) else None

    def _detached_record_of(self, handle: BaseHandle) -> SessionRecord | None:
        """Return the session if it was detached before this handle's last value could be saved.

        The host releases a handle before it binds the session again, so there was no other handle in between.
        """
        record = living(self._runtime, handle.session_id, self._runtime.node_id)
        if record is None or not self._bindings.unreleased.is_releasing(handle):
            return None
        return record if record.state == RECOVERING and record.epoch == handle.epoch else None

    def _awaits_detach(self, handle: BaseHandle) -> bool:
        """Return whether a late commit has replaced the binding of a handle whose last value is still to be saved.

        That binding is not being served, and the node is about to detach it. The value can be saved after that.
        """
        record = living(self._runtime, handle.session_id, self._runtime.node_id)
        if record is None or not self._bindings.unreleased.is_releasing(handle):
            return False
        return record.state == ATTACHED and record.epoch == handle.epoch and self._runtime.comeback.is_late(record)

    async def write(self, handle: BaseHandle, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int) -> None:
        """Commit an operation at the session's current version, as long as it has this handle's binding."""
        clock = self._runtime.clock
        until_ns = clock.now_ns() + timeout_ms * 1_000_000
        while True:
            record = self._record_of(handle) or (self._detached_record_of(handle) if op is ops.set_value else None)
            if record is None and op is ops.set_value and self._awaits_detach(handle) and clock.now_ns() < until_ns:
                await asyncio.sleep(AGAIN_S)
                continue
            # A `save` that has lost a race must not overwrite the last value with its next attempt.
            is_outdated = op is ops.set_value and handle._last_value not in (None, *fields)
            if record is None or is_outdated:
                raise self._has_ended(handle)
            left_ms = max(1, (until_ns - clock.now_ns()) // 1_000_000)
            request = handle._holder.requests.make(op, (record.session_id, record.state_version, *fields), left_ms)
            request.is_upkeep = op is ops.renew
            request.is_in_release = handle.reason is not None and not op.gives_up
            request.is_own_version = True
            try:
                written = await self.commit(request)
            except (Rejected, Unavailable) as refusal:
                if not may_succeed_later(self._runtime, refusal) or clock.now_ns() >= until_ns:
                    raise
                await asyncio.sleep(AGAIN_S)
            else:
                if not op.gives_up:
                    handle.session = to_session(written)
                return

    async def commit(self, request: Request) -> SessionRecord:
        """Execute one operation for the host, and return the resulting session."""
        runtime = self._runtime
        answer = await (runtime.give_up(request) if request.gives_up else self._propose(request))
        record: SessionRecord = answer.record
        return record

    async def _propose(self, request: Request) -> Answer:
        runtime = self._runtime
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        ticket = Ticket(request, partial(settle, answered))
        runtime.submit(ticket)
        try:
            answer = await answered
        except asyncio.CancelledError:
            runtime.caller_left(ticket)
            raise
        if not answer.decided or answer.reason is not None:
            raise runtime.error_of(ticket, answer)
        return answer
