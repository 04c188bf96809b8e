"""Releases all handles of a worker that is stopping, so that their sessions need not wait for its deadline.

This goes on while `on_release` makes progress, up to an overall limit. The worker keeps renewing its deadline
meanwhile, and ends each handle only shortly before its callback can start. So the other clients are still served, and a
release that the node asks for waits behind only a few.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from raftstore.client.worker.application import Application
from raftstore.client.worker.held import HeldHandles
from raftstore.client.worker.link import WORKER_SILENCE_MAX_S, NodeLink
from raftstore.store.node.host import backlog
from raftstore.store.node.serving import dispatch
from raftstore.store.node.serving.pacing import release_batch_size
from raftstore.system.moving_timeout import moving_timeout
from raftstore.system.wording import counted

log = logging.getLogger("raftstore.worker")

WORKER_LAST_ANSWER_S = 0.5  # How long a worker that has run out of time waits for the node to read its confirmations.

_POLL_S = 0.1  # how often it checks whether the application's loop is closed


class Stop:
    """One graceful stop. Only the connection's loop runs it."""

    def __init__(self, dispatcher: dispatch.Dispatcher, held: HeldHandles, application: Application) -> None:
        self._dispatcher = dispatcher
        self._now_ns = dispatcher.clock.now_ns
        self._held = held
        self._application = application
        self._served = deque(held.begin_stop())
        self._begun_ns = self._heard_ns = self._now_ns()
        self._confirmed_before = held.confirmed
        self._unstarted_before = dispatcher.unstarted_releases
        self._is_flushed = False

    def patience_s(self) -> float:
        """Return how much longer the stop may wait without progress. Any thread may call this."""
        silent_ns = self._now_ns() - max(self._heard_ns, self._dispatcher.last_release_ns)
        return dispatch.RELEASE_MAX_S + WORKER_SILENCE_MAX_S - silent_ns / 1e9

    async def run(self, link: NodeLink | None, timeout_ms: int) -> None:
        """Release what can be released within the timeout, and log the result. All handles have ended afterwards."""
        limit = asyncio.timeout(timeout_ms / 1_000)
        try:
            with suppress(TimeoutError):
                async with limit, moving_timeout(self.patience_s):
                    await self._release_all(link)
        finally:
            while self._served:
                self._held.end_for_stop(self._served.popleft())
        why = "on_release has failed or has not answered"
        if limit.expired():
            why = f"the releases may take only {timeout_ms / 1_000:g} s; raise release_timeout_ms of its stop"
            await self._give_up(link)
        self._log_summary(why, link)

    async def _release_all(self, link: NodeLink | None) -> None:
        left = None if link is None else link.ask({"op": "leave"})
        while self._served:
            await self._until(self._has_room)
            self._held.end_for_stop(self._served.popleft())
        if left is not None:
            await left  # Arrivals that were on their way have been read by then, and are released too.
        await self._until(lambda: not self._held.releasing)
        await self._flush(link)

    def _has_room(self) -> bool:
        """Return whether one more release would start soon. A blocking host's pacer keeps two batches going."""
        if not self._application.releases_one_by_one:
            return self._held.releasing < backlog.BACKLOG_WORKERS_MAX
        return self._held.releasing < 2 * release_batch_size(self._dispatcher)

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition that depends on the releases, unless no release can end any more."""
        while not condition() and not self._application.loop.is_closed():
            self._held.has_answered.clear()
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_S):
                    await self._held.has_answered.wait()
                if not self._application.has_on_release:  # Otherwise an answer may be a timeout.
                    self._heard_ns = self._now_ns()

    async def _give_up(self, link: NodeLink | None) -> None:
        self._application.cancel()
        with suppress(TimeoutError):
            async with asyncio.timeout(WORKER_LAST_ANSWER_S):
                await self._flush(link)

    async def _flush(self, link: NodeLink | None) -> None:
        """Return when the node has read all confirmations, or the connection has ended."""
        if link is not None and link.is_connected:
            await link.ask({"op": "leave"})
        self._is_flushed = True

    def _log_summary(self, why_skipped: str, link: NodeLink | None) -> None:
        unstarted = self._dispatcher.unstarted_releases - self._unstarted_before
        released = max(0, self._held.confirmed - self._confirmed_before - unstarted)
        sessions = counted(released, "session")
        # Closing the connection discards the confirmations that the node has not read.
        has_unread = link is not None and (link.has_given_up or (link.is_connected and not self._is_flushed))
        if skipped := self._held.unreleased + unstarted:
            message = "this worker is stopping, and skipped %s after it had released %s, because %s"
            log.warning(message, counted(skipped, "release"), sessions, why_skipped)
        elif released and has_unread and self._application.has_on_release:
            message = "this worker is stopping, and released %s, but may have lost last values, because %s"
            log.warning(message, sessions, "its node has not answered")
        elif released:
            took_s = (self._now_ns() - self._begun_ns) / 1e9
            log.info("this worker is stopping, and released %s in %.1f s", sessions, took_s)
