"""Keeps the handles of a node's `SessionHost`: opens and ends them, has the program release them, and renews them.

A handle ends at once, and its `on_release` runs afterwards. The node waits for that callback before the session leaves
by choice, and before it gets another handle here. So a program never sets a binding up while it tears the previous one
down. A callback that has failed is called again at the next such occasion.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from raftstore import ops
from raftstore.errors import InvalidArgument, RaftstoreError, Rejected, Unavailable
from raftstore.store.core.proposals import Answer, Request, Requests, Ticket
from raftstore.store.node import waiting
from raftstore.store.node.backlog import Backlog
from raftstore.store.node.bridge import settle
from raftstore.store.node.claim import AGAIN_S
from raftstore.store.node.fetch import PASSING
from raftstore.store.node.handles import BaseHandle
from raftstore.store.node.session_lists import living, living_sessions
from raftstore.store.ownership import ATTACHED, TERMINATED, SessionRecord, to_session
from raftstore.store.ownership.records import RECOVERING, lease_length_ms
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.node import Node
    from raftstore.store.node.runtime import Runtime

log = logging.getLogger("raftstore.callbacks")

RENEW_AGAIN_S = 0.5  # how long a host waits after a renewal of a time to live has failed
_VALUE = ops.Value()


def is_passing(runtime: Runtime, refusal: Rejected | Unavailable) -> bool:
    """Return whether a call should try again. A node that is cut off from the majority refuses at once."""
    if isinstance(refusal, Rejected):
        return refusal.reason in PASSING or refusal.reason in (Reason.NODE_NOT_LIVE, Reason.REQUEST_EXPIRED)
    core = runtime.core
    may_recover = core.raft.sees_majority() and not core.is_witness and not core.is_stopping
    return may_recover and refusal.reason in (Reason.NO_QUORUM, Reason.LEASE_LOST)


def is_same_binding(record: SessionRecord, bound: SessionRecord) -> bool:
    """Return whether the session is still bound as `bound` shows. Its value and its time to live may have changed."""
    unchanged = record._replace(state_version=bound.state_version, expires_at_ms=bound.expires_at_ms, value=bound.value)
    return record.state == ATTACHED and unchanged == bound


@dataclass
class _Unreleased:
    """A handle that has ended, until its `on_release` has succeeded and its last value is saved."""

    handle: BaseHandle
    call: asyncio.Task[None] | None = None  # the callback, unless it is still to run or has failed
    last_value: bytes | None = None


class Bindings:
    """The handles of one node. The methods run on the node's event loop, unless they say otherwise."""

    node: Node

    def __init__(self, runtime: Runtime) -> None:
        self.runtime = runtime
        self.is_used = False  # whether the node has a host
        self.on_release: Callable[[Any], object] | None = None
        self._live: dict[str, BaseHandle] = {}
        self._unreleased: dict[str, _Unreleased] = {}
        self._leaving: dict[str, BaseHandle] = {}  # closed or logged out, until the cluster has decided
        self._renewal_timers: dict[str, asyncio.TimerHandle] = {}
        self._releases = Backlog(self._release_in_background)
        self._renewals = Backlog(self._renew)
        self._arrivals: Backlog | None = None
        self._scan: asyncio.Task[None] | None = None

    def configure(
        self,
        node: Node,
        make_handle: Callable[[Bindings, SessionRecord], BaseHandle],
        keep_alive_ms: int | None,
        take_up: Callable[[str], Awaitable[None]] | None,
        on_release: Callable[[Any], object] | None,
    ) -> None:
        """Serve a host from now on. Any thread may call this, before or after the node's start."""
        runtime = self.runtime
        if self.is_used or runtime.gateway.is_attached:
            raise InvalidArgument("node", "already has a SessionHost or a gateway; serve all its sessions with one")
        self.node = node
        self.requests: Requests = node._requests
        self._make_handle = make_handle
        self._keep_alive_ms = keep_alive_ms
        self.on_release = on_release
        self.is_used = True
        if take_up is not None:
            self._arrivals = Backlog(take_up)
            runtime.dispatcher.take_up = self.offer
            if runtime.is_open:
                runtime.post(self._offer_all)

    def default_timeout_ms(self) -> int:
        """Return the timeout of a host's calls. It outlasts the lease of a dead owner. Any thread may call this."""
        timing = self.runtime.config.timing
        return min(lease_length_ms(self.runtime.machine.params) + 2 * timing.op_timeout_ms, timing.op_timeout_max_ms)

    # --- handles begin and end ----------------------------------------------------------------------------------------
    def open(self, record: SessionRecord) -> BaseHandle:
        """Return a new handle for a session that is on the node's list."""
        self.runtime.owned.before_grant = self._replaced
        self._replaced(record.session_id)
        handle = self._live[record.session_id] = self._make_handle(self, record)
        self._plan_renewal(handle, 0)
        return handle

    def _replaced(self, session_id: str) -> None:
        self.end(session_id, "REPLACED")

    def is_taken(self, session_id: str) -> bool:
        """Return whether the session has a handle, or the program is just closing one."""
        handle = self._live.get(session_id)
        return (handle is not None and handle.reason is None) or session_id in self._leaving

    def end(self, session_id: str, reason: str) -> bool:
        """End the session's handle. Returns whether it had one that had not ended before."""
        handle = self._live.get(session_id)
        if handle is None:
            return False
        was_live = handle.reason is None
        handle._end(reason)
        self._retire([handle])
        return was_live

    def lost(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        """End the handles of sessions that have left the node's list. The watchdog's thread may call this, too."""
        held = self.runtime.owned.epoch_held
        handles = [handle for one, _ in lost if (handle := self._live.get(one)) is not None and held(one) is None]
        for handle in handles:
            handle._end(reason)
        if handles:
            self.runtime.post(partial(self._retire, handles))

    def _retire(self, ended: list[BaseHandle]) -> None:
        for handle in ended:
            session_id = handle.session_id
            if self._live.get(session_id) is not handle:
                continue
            del self._live[session_id]
            if timer := self._renewal_timers.pop(session_id, None):
                timer.cancel()
            if self.on_release is not None:
                self._unreleased[session_id] = _Unreleased(handle)
                self._releases.add(session_id)

    def offer(self, session_id: str) -> None:
        """Give the program a handle for a session that is here without one, if it has `on_arrival`."""
        if self._arrivals is not None and not self.runtime.core.is_stopping:
            self._arrivals.add(session_id)

    def _offer_all(self) -> None:
        """Catch up with the sessions that have arrived before the host existed."""

        async def scan() -> None:
            async for record in living_sessions(self.runtime, self.runtime.node_id):
                if record.state == ATTACHED or self.runtime.core.replica.waits_here(record):
                    self.offer(record.session_id)

        self._scan = asyncio.get_running_loop().create_task(scan())

    def tick(self) -> None:
        """Forget failed releases and last values of sessions that have left. Call this now and then."""
        for session_id, entry in list(self._unreleased.items()):
            is_settled = entry.call.done() if entry.call is not None else self._releases.is_idle
            if is_settled and living(self.runtime, session_id, self.runtime.node_id) is None:
                del self._unreleased[session_id]

    async def stop(self, within_ms: int) -> bool:
        """End the background work, because the node stops. Returns whether all `on_release` calls have ended."""
        if not self.is_used:
            return True
        for session_id in list(self._live):
            self.end(session_id, Reason.NODE_STOPPING)
        self._renewals.cancel()
        if self._arrivals is not None:
            self._arrivals.cancel()
        if self._scan is not None:
            self._scan.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(within_ms / 1_000):
                while not self._releases.is_idle:  # noqa: ASYNC110 - `waiting` gives up when the node has failed
                    await asyncio.sleep(waiting.LOOK_AGAIN_S)
        has_ended = self._releases.is_idle
        self._releases.cancel()
        return has_ended

    # --- releases -----------------------------------------------------------------------------------------------------
    def must_release(self, session_id: str) -> bool:
        """Return whether the program has a handle of this session that it has not released yet."""
        return self.on_release is not None and (session_id in self._live or session_id in self._unreleased)

    async def release(self, session_id: str) -> None:
        """Return when the program has released the session's ended handle, and its last value is saved.

        Raises what the callback or the write raises, or TimeoutError.
        """
        entry = self._unreleased.get(session_id)
        if entry is None:
            return
        await self._run_callback(entry)
        if entry.last_value is not None:
            with suppress(Rejected):  # The session has ended or left, so nobody needs the value.
                timeout_ms = self.runtime.config.timing.op_timeout_ms
                await self._write(entry.handle, ops.set_value, (entry.last_value,), timeout_ms)
        self._forget(entry)

    async def release_or_forget(self, session_id: str) -> bool:
        """Release an ended handle if there is one, and return whether there was. The next handle covers a failure."""
        if not self.must_release(session_id):
            return False
        self._replaced(session_id)
        try:
            await self.release(session_id)
        except Exception as problem:
            log.warning("session %s gets a new handle, although on_release has failed: %r", session_id, problem)
            self._unreleased.pop(session_id, None)
        return True

    async def _release_in_background(self, session_id: str) -> None:
        entry = self._unreleased.get(session_id)
        if entry is None:
            return
        if entry.call is not None:  # Somebody waits for it, and reports a failure.
            await asyncio.wait((entry.call,))
            return
        try:
            await self._run_callback(entry)
        except Exception:
            log.exception("on_release has failed or timed out for session %s. The node goes on.", session_id)

    async def _run_callback(self, entry: _Unreleased) -> None:
        if entry.call is None:
            entry.call = asyncio.get_running_loop().create_task(self._call(entry))
        await asyncio.shield(entry.call)

    async def _call(self, entry: _Unreleased) -> None:
        assert self.on_release is not None
        try:
            result = await self.runtime.dispatcher.run_release([self.on_release], entry.handle)
        except BaseException:
            entry.call = None
            raise
        if type(result) is bytes and _VALUE.allows(result):
            entry.last_value = result
            return
        if type(result) is bytes:  # To fail would keep the session here for ever.
            log.error("the last value of session %s is not saved: it %s", entry.handle.session_id, _VALUE.problem)
        self._forget(entry)

    def _forget(self, entry: _Unreleased) -> None:
        if self._unreleased.get(entry.handle.session_id) is entry:
            del self._unreleased[entry.handle.session_id]

    # --- what a handle does. Any event loop may await the first three. ------------------------------------------------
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
                timeout_ms = self.runtime.config.timing.op_timeout_ms
                await self._run(self._leave, handle, ops.detach, ("DETACHED",), timeout_ms)

    def checked_timeout(self, timeout_ms: int | None) -> int:
        """Return a caller's timeout or the default. Raises Unavailable if the node does not run. For any thread."""
        self.requests.timeout_ms.validate(timeout_ms)
        self.node._opened()
        return timeout_ms or self.default_timeout_ms()

    async def _run(self, work: Callable[..., Any], *arguments: object) -> None:
        self.node._opened()
        await self.node._bridge.run(work(*arguments))

    async def _save(self, handle: BaseHandle, value: bytes, timeout_ms: int) -> None:
        entry = self._unreleased.get(handle.session_id)
        is_in_release = entry is not None and entry.handle is handle and entry.call is not None
        if not is_in_release:
            self._check_live(handle)
        await self._write(handle, ops.set_value, (value,), timeout_ms)

    def _check_live(self, handle: BaseHandle) -> None:
        if not handle:
            raise self._has_ended(handle)

    def _has_ended(self, handle: BaseHandle) -> Rejected:
        record = self.runtime.machine.sessions.get(handle.session_id)
        lives = record is not None and record.created_at_ms == handle.session.created_at_ms
        session = to_session(record) if record is not None and lives else None
        has_ended = session is None or session.state == TERMINATED
        reason = Reason.SESSION_TERMINATED if has_ended else Reason.OWNERSHIP_CONFLICT
        detail = f"the handle has ended ({handle.reason or 'the node may not act for the session'})"
        return Rejected(reason, session, detail=detail, session_id=handle.session_id)

    async def _leave(self, handle: BaseHandle, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int) -> None:
        session_id = handle.session_id
        self._check_live(handle)
        self.end(session_id, fields[0])
        self._leaving[session_id] = handle
        try:
            await self._write(handle, op, fields, timeout_ms)
        except BaseException:
            self.drop(handle)
            raise
        finally:
            if self._leaving.get(session_id) is handle:
                del self._leaving[session_id]

    def drop(self, handle: BaseHandle) -> None:
        """End a handle that the program does not want, and detach its session in the background."""
        record = self._record_of(handle)
        if record is not None:
            self.end(handle.session_id, "DETACHED")
            if self.runtime.owned.strike(handle.session_id):
                self.runtime.fenced([(handle.session_id, handle.epoch)], "DETACHED")
            self.runtime.comeback.note_late(record)
            self.runtime.core.replica.detach_later(record, "DETACHED")

    def _record_of(self, handle: BaseHandle) -> SessionRecord | None:
        """Return the session if it still has this handle's binding, and no newer handle."""
        record = self.runtime.machine.sessions.get(handle.session_id)
        is_newest = self._live.get(handle.session_id, handle) is handle
        return record if is_newest and record is not None and is_same_binding(record, handle._record) else None

    def _detached_record_of(self, handle: BaseHandle) -> SessionRecord | None:
        """Return the session if it was detached before this handle's last value could be saved.

        The host releases a handle before it binds the session again, so no other binding of its own lies in between.
        """
        entry = self._unreleased.get(handle.session_id)
        record = living(self.runtime, handle.session_id, self.runtime.node_id)
        if entry is None or entry.handle is not handle or record is None:
            return None
        return record if record.state == RECOVERING and record.epoch == handle.epoch else None

    async def _write(self, handle: BaseHandle, op: ops.Operation, fields: tuple[Any, ...], timeout_ms: int) -> None:
        """Commit an operation at the session's current version, as long as it has this handle's binding."""
        clock = self.runtime.clock
        until_ns = clock.now_ns() + timeout_ms * 1_000_000
        while True:
            record = self._record_of(handle) or (self._detached_record_of(handle) if op is ops.set_value else None)
            if record is None:
                raise self._has_ended(handle)
            left_ms = max(1, (until_ns - clock.now_ns()) // 1_000_000)
            request = self.requests.make(op, (record.session_id, record.state_version, *fields), left_ms)
            request.is_upkeep = op is ops.renew
            request.is_in_release = handle.reason is not None and not op.gives_up
            request.is_own_version = True
            try:
                written = await self.commit(request)
            except (Rejected, Unavailable) as refusal:
                is_over = refusal.reason in (Reason.SESSION_EXPIRED, Reason.SESSION_TERMINATED)
                if is_over or not is_passing(self.runtime, refusal) or clock.now_ns() >= until_ns:
                    raise
                await asyncio.sleep(AGAIN_S)
            else:
                if not op.gives_up:
                    handle.session = to_session(written)
                return

    async def commit(self, request: Request) -> SessionRecord:
        """Carry out one operation of the host, and return the session as that has left it."""
        runtime = self.runtime
        answer = await (runtime.give_up(request) if request.gives_up else self._propose(request))
        record: SessionRecord = answer.record
        return record

    async def _propose(self, request: Request) -> Answer:
        runtime = self.runtime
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

    # --- keeping sessions alive ---------------------------------------------------------------------------------------
    def keep_alive_ms(self) -> int | None:
        """Return the time to live that a renewal gives, or None if the host renews nothing. For any thread."""
        if self._keep_alive_ms is None:
            return None
        return min(self._keep_alive_ms, int(self.runtime.machine.params["ttl_max_ms"]))

    def _plan_renewal(self, handle: BaseHandle, pause_s: float) -> None:
        """Renew the session when only half of the time to live is left, but not before the pause is over."""
        ttl_ms = self.keep_alive_ms()
        if ttl_ms is None or self._live.get(handle.session_id) is not handle:
            return
        left_ms = handle.session.expires_at_ms - self.runtime.core.cluster_clock.now_ms()
        delay_s = max(pause_s, (left_ms - ttl_ms / 2) / 1_000)
        timer = asyncio.get_running_loop().call_later(delay_s, self._renewals.add, handle.session_id)
        self._renewal_timers[handle.session_id] = timer

    async def _renew(self, session_id: str) -> None:
        handle = self._live.get(session_id)
        if not handle:
            return
        pause_s = 0.0
        try:
            await self._write(handle, ops.renew, (self.keep_alive_ms(),), self.default_timeout_ms())
        except RaftstoreError as problem:
            log.debug("session %s was not renewed: %s", session_id, problem)
            pause_s = RENEW_AGAIN_S
        if timer := self._renewal_timers.get(session_id) if self._live.get(session_id) is handle else None:
            timer.cancel()
        self._plan_renewal(handle, pause_s)
