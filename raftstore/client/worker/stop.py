"""Releases all handles of a worker that is stopping, so that their sessions need not wait for its deadline.

This goes on while `on_release` makes progress, up to an overall limit. The worker keeps renewing its deadline
meanwhile, so the node keeps renewing the sessions that it has not confirmed yet.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from raftstore.client.worker.application import Application
from raftstore.client.worker.held import HeldHandles
from raftstore.client.worker.link import WORKER_SILENCE_MAX_S, NodeLink
from raftstore.store.node.serving import dispatch
from raftstore.system.clock import Clock
from raftstore.system.moving_timeout import moving_timeout
from raftstore.system.wording import counted

log = logging.getLogger("raftstore.worker")

WORKER_LAST_ANSWER_S = 0.5  # How long a worker that has run out of time waits for the node to read its confirmations.

_POLL_S = 0.01


class Stop:
    """One graceful stop. Only the connection's loop runs it."""

    def __init__(self, clock: Clock, held: HeldHandles, application: Application) -> None:
        self._now_ns = clock.now_ns
        self._held = held
        self._application = application
        self._begun_ns = self._now_ns()

    def patience_s(self) -> float:
        """Return how much longer the stop may wait without progress. Any thread may call this."""
        silent_ns = self._now_ns() - max(self._begun_ns, self._application.last_release_ns)
        return dispatch.RELEASE_MAX_S + WORKER_SILENCE_MAX_S - silent_ns / 1e9

    async def run(self, link: NodeLink | None, timeout_ms: int) -> None:
        """Release what can be released within the timeout, and log the result."""
        confirmed_before = self._held.confirmed
        limit = asyncio.timeout(timeout_ms / 1_000)
        with suppress(TimeoutError):
            async with limit, moving_timeout(self.patience_s):
                await self._release_all(link)
        why = "on_release has failed or has not answered"
        if limit.expired():
            why = f"the releases may take only {timeout_ms / 1_000:g} s; raise release_timeout_ms of its stop"
            await self._give_up(link)
        self._log_summary(self._held.confirmed - confirmed_before, why)

    async def _release_all(self, link: NodeLink | None) -> None:
        left = None if link is None else link.ask({"op": "leave"})
        await self._held.stop()
        if left is not None:
            await left  # Arrivals that were on their way have been read by then, and are released too.
        while self._held.is_releasing and not self._application.loop.is_closed():  # noqa: ASYNC110 - it has no event
            await asyncio.sleep(_POLL_S)
        await _flush(link)

    async def _give_up(self, link: NodeLink | None) -> None:
        self._application.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(WORKER_LAST_ANSWER_S):
                await _flush(link)

    def _log_summary(self, released: int, why_skipped: str) -> None:
        sessions = counted(released, "session")
        if skipped := self._held.unreleased:
            message = "this worker is stopping, and skipped %s after it had released %s, because %s"
            log.warning(message, counted(skipped, "release"), sessions, why_skipped)
        elif released:
            took_s = (self._now_ns() - self._begun_ns) / 1e9
            log.info("this worker is stopping, and released %s in %.1f s", sessions, took_s)


async def _flush(link: NodeLink | None) -> None:
    """Return when the node has read all confirmations."""
    if link is not None and link.is_connected:
        await link.ask({"op": "leave"})
