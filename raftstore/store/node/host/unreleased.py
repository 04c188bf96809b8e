"""Asks the program to release each handle that has ended, and saves the last value that it returns.

A handle ends immediately, and its `on_release` runs afterwards. The node waits for that callback before it gives the
session up voluntarily, and before the session gets another handle here. A program therefore never sets up a binding
while it is still tearing down the previous one. A failed callback is called again on the next such occasion.

A last value is saved as soon as the node can: by the call that waits for the release, or else in the background. It is
dropped, and that is logged, if the session's life, owner, binding or value changes first.

A worker is notified of the end immediately, and runs its callback itself, so here its handles only wait for the
confirmation.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.store.node.host.arguments import last_value_from
from raftstore.store.node.host.backlog import Backlog, in_slices
from raftstore.store.node.host.callbacks import Pacer
from raftstore.store.node.host.handles import REPLACED, BaseHandle
from raftstore.store.node.host.writes import may_succeed_later
from raftstore.store.node.intake import waiting
from raftstore.store.node.intake.session_lists import living
from raftstore.store.node.intake.upkeep import why_not_taken
from raftstore.store.node.serving.server import LastValueNotSavedError
from raftstore.store.ownership.transitions import standing
from raftstore.system.tasks import shielded
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.host.bindings import Bindings
    from raftstore.store.node.host.holder import HandleHolder

log = logging.getLogger("raftstore.callbacks")

Release = Callable[[Any], Awaitable[object]]  # releases a handle, and returns its last value


@dataclass(slots=True)
class _EndedHandle:
    """A handle that has ended, until its `on_release` has succeeded and its last value is saved."""

    handle: BaseHandle
    call: asyncio.Task[None] | None = None  # the callback, unless it is still to run or has failed
    waiters: int = 0  # the calls that wait for this release, and so save the last value themselves
    saving: asyncio.Lock = field(default_factory=asyncio.Lock)
    may_be_saved: bool = False  # whether a write of the last value has had an unknown outcome
    cover: HandleHolder | None = None  # the holder whose next handle may supersede the last, failed callback

    @property
    def has_value(self) -> bool:
        return self.handle._last_value is not None


class Unreleased:
    """The ended handles of one node, at most one for each session. Only the node's event loop uses it."""

    def __init__(self, bindings: Bindings) -> None:
        self._bindings = bindings
        self._runtime = bindings.runtime
        self.on_release: Release | None = None
        self._entries: dict[str, _EndedHandle] = {}
        self._backlog = Backlog(self._release_in_background)
        self._pacer = Pacer(self._runtime.dispatcher)
        self._unsaved = Backlog(self._save_in_background)
        self._review: asyncio.Task[None] | None = None

    def add(self, handle: BaseHandle) -> None:
        """Call `on_release` for a handle that has just ended."""
        if self.on_release is not None:
            record = self._runtime.machine.sessions.get(handle.session_id)
            handle._value_at_end = None if record is None else record.value
            self._entries[handle.session_id] = _EndedHandle(handle)
            if not self._bindings.has_workers:
                self._backlog.add(handle.session_id)

    def retry(self, session_id: str) -> None:
        """Ask for a release that has failed again, in the background."""
        self._backlog.add(session_id)

    def confirm(self, handle: BaseHandle, value: bytes | None) -> None:
        """Record that a worker has released its handle. The node may have given up waiting for that."""
        entry = self._entry_of(handle)
        if value is None:
            if entry is not None and entry.call is None:
                self._forget(entry)
            return
        if entry is None and self._bindings.newest(handle.session_id) is handle:
            entry = self._entries[handle.session_id] = _EndedHandle(handle)
        if entry is None:
            self._log_drop(handle, "the session has had another handle since")
            return
        handle._last_value = value
        self._save_soon(entry)

    def supersede(self, session_id: str) -> BaseHandle | None:
        """Make way for the handle that is now being opened. Returns the previous one if its release has failed."""
        entry = self._entries.get(session_id)
        if entry is not None and entry.has_value:
            self._drop(entry, "the session has got another handle")
        elif entry is not None and entry.cover is not None:
            del self._entries[session_id]
            self._runtime.releases.forget_problem(session_id)
            return entry.handle
        return None

    def is_in_the_way(self, session_id: str, taker: HandleHolder) -> bool:
        """Return whether a release must come before this holder gets the session's next handle."""
        entry = self._entries.get(session_id)
        return self.must_release(session_id) and (entry is None or entry.has_value or entry.cover is not taker)

    def _entry_of(self, handle: BaseHandle) -> _EndedHandle | None:
        entry = self._entries.get(handle.session_id)
        return entry if entry is not None and entry.handle is handle else None

    def holder_of(self, session_id: str) -> HandleHolder | None:
        """Return the holder of the session's ended but unreleased handle, or None."""
        entry = self._entries.get(session_id)
        return None if entry is None else entry.handle._holder

    def is_releasing(self, handle: BaseHandle) -> bool:
        """Return whether the handle's `on_release` is running, or has left a last value that is not saved yet."""
        entry = self._entry_of(handle)
        return entry is not None and (entry.call is not None or self._bindings.has_workers)

    def tick(self) -> None:
        """Retry unsaved last values, and forget the sessions that have left. Call this periodically."""
        if self._entries and (self._review is None or self._review.done()):
            self._review = asyncio.get_running_loop().create_task(self._review_all())

    async def _review_all(self) -> None:
        async for entry in in_slices(list(self._entries.values())):
            is_settled = entry.call.done() if entry.call is not None else self._backlog.is_idle
            if is_settled and self._has_left(entry.handle):
                self._drop(entry, "the session has left this node")
            else:
                self._save_soon(entry)

    def _has_left(self, handle: BaseHandle) -> bool:
        session_id = handle.session_id
        if handle._holder.is_unconfirmed(handle):  # The session may come back, and go to another worker.
            return session_id not in self._runtime.machine.sessions
        return living(self._runtime, session_id, self._runtime.node_id) is None

    async def stop(self, within_ms: int) -> bool:
        """Wait for pending callbacks and values, because the node is stopping. Returns whether the callbacks ended."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_ms / 1_000):
                # `waiting` would give up when the node has failed.
                while not (self._backlog.is_idle and self._unsaved.is_idle):  # noqa: ASYNC110
                    await asyncio.sleep(waiting.POLL_S)
        has_ended = self._backlog.is_idle
        self._backlog.cancel()
        self._unsaved.cancel()
        if self._review is not None:
            self._review.cancel()
        cause = f"{self._runtime.node_id} is stopping and the cluster has not confirmed the write"
        async for entry in in_slices([entry for entry in self._entries.values() if entry.has_value]):
            outcome = "may be lost," if entry.may_be_saved else "was not saved, and is lost"
            log.warning("the last value of session %s %s because %s", entry.handle.session_id, outcome, cause)
            self._forget(entry)
        return has_ended

    def must_release(self, session_id: str) -> bool:
        """Return whether the program has a handle of this session that it has not released yet."""
        return self.on_release is not None and (
            self._bindings.current(session_id) is not None or session_id in self._entries
        )

    async def release(self, session_id: str, left_ms: int = 0) -> None:
        """Return when the program has released the session's ended handle, and its last value is saved.

        The write may take `left_ms`, and at least `timing.op_timeout_ms`. Raises what the callback raises,
        TimeoutError, or LastValueNotSavedError.
        """
        entry = self._entries.get(session_id)
        if entry is None:
            return
        entry.waiters += 1
        try:
            if not entry.has_value:
                await self._run_callback(entry)
            await self._save_last_value(entry, left_ms)
        finally:
            entry.waiters -= 1

    def _save_soon(self, entry: _EndedHandle) -> None:
        if entry.has_value and not entry.waiters and self._can_write():
            self._unsaved.add(entry.handle.session_id)

    def _can_write(self) -> bool:
        core = self._runtime.core
        return why_not_taken(core) is None or (core.is_stopping and core.stopped is None and core.raft.has_quorum)

    async def _save_in_background(self, session_id: str) -> None:
        """This takes the session's turn, so that the write does not race with a binding. `tick` retries a failure."""
        with suppress(TimeoutError, LastValueNotSavedError):
            async with self._runtime.turns.take(session_id, self._runtime.config.timing.op_timeout_ms / 1_000):
                entry = self._entries.get(session_id)
                if entry is not None and entry.has_value and not entry.waiters and self._can_write():
                    await self._save_last_value(entry, 0)

    async def _save_last_value(self, entry: _EndedHandle, left_ms: int) -> None:
        timeout_ms = max(left_ms, self._runtime.config.timing.op_timeout_ms)
        async with entry.saving:
            try:
                if entry.has_value and self._entry_of(entry.handle) is entry:
                    await self._bindings.writes.save_last_value(entry.handle, timeout_ms)
            except RaftstoreError as problem:
                entry.may_be_saved |= isinstance(problem, OutcomeUnknown)
                if not isinstance(problem, Rejected) or may_succeed_later(self._runtime, problem):
                    raise LastValueNotSavedError(problem) from None
                self._drop(entry, "the session's owner, binding or value has changed")
            self._forget(entry)

    async def release_for(self, taker: HandleHolder, session_id: str, left_ms: int) -> None:
        """Release an ended handle, so that it is no longer in the way. Only the next handle supersedes a failure.

        Raises Unavailable if a gap in the lease interrupted the write of the last value. The value is then kept,
        because the session is offered again if it comes back. Also raises Unavailable if the release fails, unless the
        next handle is for the same holder and that holder knows that the handle has ended.
        """
        self._bindings.end(session_id, REPLACED)
        fences = self._runtime.owned.fences
        try:
            await self.release(session_id, left_ms)
        except Exception as problem:
            if isinstance(problem, LastValueNotSavedError) and self._runtime.owned.fences != fences:
                raise Unavailable(Reason.LEASE_LOST, str(problem)) from None
            if not isinstance(problem, LastValueNotSavedError) and not self._may_cover(session_id, taker, problem):
                raise self._runtime.releases.failure(session_id, problem) from None
            why = str(problem) if isinstance(problem, LastValueNotSavedError) else f"its release failed: {problem!r}"
            log.warning("session %s gets a new handle, although %s", session_id, why)
            entry = self._entries.get(session_id)
            if entry is not None and entry.has_value:
                self._forget(entry)
            elif entry is not None:
                entry.cover = taker

    def _may_cover(self, session_id: str, taker: HandleHolder, problem: Exception) -> bool:
        """A worker that has not answered may still serve its handle, and the next one might never reach it."""
        is_unanswered = self._bindings.has_workers and isinstance(problem, TimeoutError)
        return self.holder_of(session_id) in (None, taker) and not is_unanswered

    async def _release_in_background(self, session_id: str) -> None:
        entry = self._entries.get(session_id)
        if entry is not None and entry.call is None:
            await self._pacer.wait()
        if entry is None or self._entries.get(session_id) is not entry:
            return
        if entry.call is not None:  # Another task is waiting for it, and will report a failure.
            await asyncio.wait((entry.call,))
            return
        try:
            await self._run_callback(entry)
        except Exception as problem:
            self._runtime.releases.note_problem(session_id, problem)

    async def _run_callback(self, entry: _EndedHandle) -> None:
        if entry.call is None:
            entry.cover = None
            entry.call = asyncio.get_running_loop().create_task(self._call(entry))
        call = entry.call
        try:
            await shielded(call)
        except asyncio.CancelledError:
            call.add_done_callback(partial(self._report_failure, entry.handle.session_id))
            raise

    def _report_failure(self, session_id: str, call: asyncio.Task[None]) -> None:
        """Report the failure of a release whose caller has stopped waiting. The next attempt calls it again."""
        if not call.cancelled() and isinstance(problem := call.exception(), Exception):
            self._runtime.releases.note_problem(session_id, problem)

    async def _call(self, entry: _EndedHandle) -> None:
        assert self.on_release is not None
        self._runtime.answers_ready()  # The caller must get its handle before `on_release` does.
        try:
            result = await self.on_release(entry.handle)
        except BaseException:
            entry.call = None
            raise
        if (value := last_value_from(result, entry.handle.session_id, log)) is not None:
            entry.handle._last_value = value
        if entry.has_value:
            self._save_soon(entry)
        else:
            self._forget(entry)

    def _drop(self, entry: _EndedHandle, why: str) -> None:
        if entry.has_value and self._entry_of(entry.handle) is entry:
            self._log_drop(entry.handle, why, may_be_saved=entry.may_be_saved)
        self._forget(entry)

    def _log_drop(self, handle: BaseHandle, why: str, *, may_be_saved: bool = False) -> None:
        """The end of a life is routine, and needs no value."""
        machine = self._runtime.machine
        record = machine.sessions.get(handle.session_id)
        level = logging.WARNING
        if (
            record is None
            or record.created_at_ms != handle.session.created_at_ms
            or standing(machine, record, machine.clock_ms)
        ):
            level, why = logging.INFO, "its life has ended"
        outcome = "may not have been saved" if may_be_saved else "was not saved"
        log.log(level, "the last value of session %s %s, because %s", handle.session_id, outcome, why)

    def _forget(self, entry: _EndedHandle) -> None:
        if self._entry_of(entry.handle) is entry:
            del self._entries[entry.handle.session_id]
            self._runtime.releases.forget_problem(entry.handle.session_id)
            entry.handle._holder.forget(entry.handle)
