"""Asks the program to release each handle that has ended, and saves the last value that it returns.

A handle ends immediately, and its `on_release` runs afterwards. The node waits for that callback before it gives the
session up voluntarily, and before the session gets another handle here. A program therefore never sets up a binding
while it is still tearing down the previous one. A failed callback is called again on the next such occasion, and a last
value that the cluster did not save in time is written again then.

A worker is notified of the end immediately, and runs its callback itself, so here its handles only wait for the
confirmation.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from raftstore import ops
from raftstore.errors import OutcomeUnknown, RaftstoreError, Rejected, Unavailable
from raftstore.store.node import waiting
from raftstore.store.node.host.arguments import last_value_from
from raftstore.store.node.host.backlog import Backlog
from raftstore.store.node.host.handles import REPLACED, BaseHandle
from raftstore.store.node.host.writes import may_succeed_later
from raftstore.store.node.session_lists import living
from raftstore.types import Reason

if TYPE_CHECKING:
    from raftstore.store.node.host.bindings import Bindings
    from raftstore.store.node.host.holder import HandleHolder

log = logging.getLogger("raftstore.callbacks")

Release = Callable[[Any], Awaitable[object]]  # releases a handle, and returns its last value


class LastValueNotSavedError(Exception):
    """`on_release` has succeeded, but the cluster has not saved the value that it returned."""

    def __init__(self, problem: RaftstoreError) -> None:
        self.may_be_saved = isinstance(problem, OutcomeUnknown)
        outcome = "may not have been saved" if self.may_be_saved else "was not saved"
        super().__init__(f"the last value from on_release {outcome} ({problem})")


@dataclass
class _EndedHandle:
    """A handle that has ended, until its `on_release` has succeeded and its last value is saved."""

    handle: BaseHandle
    call: asyncio.Task[None] | None = None  # the callback, unless it is still to run or has failed


class Unreleased:
    """The ended handles of one node, at most one for each session. Only the node's event loop uses it."""

    def __init__(self, bindings: Bindings) -> None:
        self._bindings = bindings
        self._runtime = bindings.runtime
        self.on_release: Release | None = None
        self._entries: dict[str, _EndedHandle] = {}
        self._backlog = Backlog(self._release_in_background)

    def add(self, handle: BaseHandle) -> None:
        """Call `on_release` for a handle that has just ended."""
        if self.on_release is not None:
            self._entries[handle.session_id] = _EndedHandle(handle)
            if not self._bindings.has_workers:
                self._backlog.add(handle.session_id)

    def confirm(self, handle: BaseHandle) -> None:
        """Record that a worker has released its handle without a last value."""
        entry = self._entries.get(handle.session_id)
        if entry is not None and entry.handle is handle and entry.call is None:
            self._forget(entry)

    def holder_of(self, session_id: str) -> HandleHolder | None:
        """Return the holder of the session's ended but unreleased handle, or None."""
        entry = self._entries.get(session_id)
        return None if entry is None else entry.handle._holder

    def is_releasing(self, handle: BaseHandle) -> bool:
        """Return whether the handle's `on_release` is running, or has left a last value that is not saved yet."""
        entry = self._entries.get(handle.session_id)
        return entry is not None and entry.handle is handle and (entry.call is not None or self._bindings.has_workers)

    def tick(self) -> None:
        """Forget failed releases and last values of sessions that have left. Call this periodically."""
        for entry in list(self._entries.values()):
            is_settled = entry.call.done() if entry.call is not None else self._backlog.is_idle
            if is_settled and self._has_left(entry.handle):
                self._forget(entry)

    def _has_left(self, handle: BaseHandle) -> bool:
        session_id = handle.session_id
        if handle._holder.is_unconfirmed(handle):  # The session may come back, and go to another worker.
            return session_id not in self._runtime.machine.sessions
        return living(self._runtime, session_id, self._runtime.node_id) is None

    async def stop(self, within_ms: int) -> bool:
        """Wait for pending callbacks, because the node is stopping. Returns whether all finished in time."""
        with suppress(TimeoutError):
            async with asyncio.timeout(within_ms / 1_000):
                while not self._backlog.is_idle:  # noqa: ASYNC110 - `waiting` gives up when the node has failed
                    await asyncio.sleep(waiting.POLL_S)
        has_ended = self._backlog.is_idle
        self._backlog.cancel()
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
        await self._run_callback(entry)
        if entry.handle._last_value is not None:
            await self._save_last_value(entry.handle, max(left_ms, self._runtime.config.timing.op_timeout_ms))
        self._forget(entry)

    async def _save_last_value(self, handle: BaseHandle, timeout_ms: int) -> None:
        try:
            await self._bindings.writes.write(handle, ops.set_value, (handle._last_value,), timeout_ms)
        except RaftstoreError as problem:
            # After a permanent rejection the session has ended or left, so the value is no longer needed.
            if not isinstance(problem, Rejected) or may_succeed_later(self._runtime, problem):
                raise LastValueNotSavedError(problem) from None

    async def release_or_forget(self, session_id: str, left_ms: int, taker: HandleHolder) -> bool:
        """Release an ended handle, if any, and return whether there was one. The next handle supersedes a failure.

        Raises Unavailable if a gap in the lease interrupted the write of the last value. The value is then kept,
        because the session is offered again if it comes back. Also raises Unavailable if the release fails, unless the
        next handle is for the same holder and that holder knows that the handle has ended.
        """
        if not self.must_release(session_id):
            return False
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
            if entry := self._entries.get(session_id):
                self._forget(entry)
        return True

    def _may_cover(self, session_id: str, taker: HandleHolder, problem: Exception) -> bool:
        """A worker that has not answered may still serve its handle, and the next one might never reach it."""
        is_unanswered = self._bindings.has_workers and isinstance(problem, TimeoutError)
        return self.holder_of(session_id) in (None, taker) and not is_unanswered

    async def _release_in_background(self, session_id: str) -> None:
        entry = self._entries.get(session_id)
        if entry is None:
            return
        if entry.call is not None:  # Another task is waiting for it, and will report a failure.
            await asyncio.wait((entry.call,))
            return
        try:
            await self._run_callback(entry)
        except Exception:
            log.exception("on_release failed or timed out for session %s. The node keeps running.", session_id)

    async def _run_callback(self, entry: _EndedHandle) -> None:
        if entry.call is None:
            entry.call = asyncio.get_running_loop().create_task(self._call(entry))
        call = entry.call
        try:
            await asyncio.shield(call)
        except asyncio.CancelledError:
            call.add_done_callback(partial(_log_failure, entry.handle.session_id))
            raise

    async def _call(self, entry: _EndedHandle) -> None:
        assert self.on_release is not None
        try:
            result = await self.on_release(entry.handle)
        except BaseException:
            entry.call = None
            raise
        if (value := last_value_from(result, entry.handle.session_id, log)) is None:
            self._forget(entry)
        else:
            entry.handle._last_value = value

    def _forget(self, entry: _EndedHandle) -> None:
        if self._entries.get(entry.handle.session_id) is entry:
            del self._entries[entry.handle.session_id]
            entry.handle._holder.forget(entry.handle)


def _log_failure(session_id: str, call: asyncio.Task[None]) -> None:
    """Report the failure of a release whose caller has stopped waiting. The next attempt calls it again."""
    if not call.cancelled() and (problem := call.exception()) is not None:
        log.warning("on_release failed or timed out for session %s: %r", session_id, problem)
