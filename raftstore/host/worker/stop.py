"""Releases all handles of a worker that is stopping, so that their sessions need not wait for its deadline.

This goes on while `on_release` makes progress, up to an overall limit. The worker keeps renewing its deadline
meanwhile, and ends each handle only shortly before its callback can start. So the other clients are still served, and a
release that the node asks for waits behind only a few.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from copy import copy

from raftstore.host import dispatch, notices
from raftstore.host.worker.application import Application
from raftstore.host.worker.held import HeldHandles
from raftstore.host.worker.link import WORKER_SILENCE_MAX_S, NodeLink
from raftstore.system import backlog
from raftstore.system.moving_timeout import moving_timeout
from raftstore.system.wording import counted

log = logging.getLogger("raftstore.worker")

WORKER_LAST_ANSWER_S = 0.5  # How long a worker that has run out of time waits for the node to read its confirmations.

_POLL_S = 0.1  # how often it checks whether the application's loop is closed
_CANCELED = "it was canceled; pass release_timeout_ms to limit a stop"


async def send_clients_away(link: NodeLink | None) -> None:
    """Have the node give each handle its notice, and wait until all clients have left or had their grace period."""
    if link is None:
        return
    try:
        async with asyncio.timeout(notices.NOTICE_MAX_MS / 1_000 + WORKER_LAST_ANSWER_S):
            answer = await link.ask({"op": "drain"})
    except TimeoutError:
        log.warning("this worker is stopping, and its node has not reported the end of the notices")
        return
    if answer is not None and "error" in answer:
        why = answer["error"].get("reason", "too old")
        log.warning("this worker is stopping without notices, because its node has refused them (%s)", why)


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
        self._losses_before = copy(dispatcher.losses)
        self._sent_before = held.values_sent
        self._lost_before = held.values_lost
        self._is_flushed = False  # whether the node has read all confirmations
        self._unsaved_at_node = 0  # how many of their values it could not save at that moment

    def patience_s(self) -> float:
        """Return how much longer the stop may wait without progress. Any thread may call this."""
        silent_ns = self._now_ns() - max(self._heard_ns, self._dispatcher.last_release_ns)
        return dispatch.RELEASE_MAX_S + WORKER_SILENCE_MAX_S - silent_ns / 1e9

    async def run(self, link: NodeLink | None, timeout_ms: int) -> None:
        """Release what can be released within the timeout, and log the result. All handles have ended afterwards."""
        limit = asyncio.timeout(timeout_ms / 1_000)
        why = _CANCELED
        try:
            try:
                with suppress(TimeoutError):
                    async with limit, moving_timeout(self._left_s):
                        await self._release_all(link)
            finally:
                self._end_the_rest()
            why = "on_release has failed or has not answered"
            if limit.expired():
                why = f"the releases may take only {timeout_ms / 1_000:g} s; raise release_timeout_ms of its stop"
            if not self._is_flushed:
                await self._give_up(link)
        finally:
            self._log_summary(why, link)

    def skip(self, link: NodeLink | None) -> None:
        """End all handles without waiting for a release, because the stop was canceled before `run`."""
        self._end_the_rest()
        self._log_summary(_CANCELED, link)

    def _end_the_rest(self) -> None:
        while self._served:
            self._held.end_for_stop(self._served.popleft())

    def _left_s(self) -> float:
        """A callback that blocks its thread shows no progress until it returns, so only the limit ends that wait."""
        if self._application.releases_one_by_one and self._held.releasing:
            return dispatch.RELEASE_MAX_S
        return self.patience_s()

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
        """Return whether one more release would start soon."""
        if not self._application.has_on_release:
            return self._held.releasing < backlog.BACKLOG_WORKERS_MAX
        return self._held.releasing < self._application.window.size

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
        if link is not None and link.is_connected and (answer := await link.ask({"op": "leave"})) is not None:
            self._is_flushed = True
            self._unsaved_at_node = answer.get("unsaved", 0)

    def _log_summary(self, why_skipped: str, link: NodeLink | None) -> None:
        losses = self._dispatcher.losses - self._losses_before
        losses.lost += self._held.values_lost - self._lost_before
        losses.expired = self._held.expired_in_stop
        released = max(0, self._held.confirmed - self._confirmed_before - losses.unstarted)
        sessions = counted(released, "session")
        sent = self._held.values_sent - self._sent_before
        # Closing the connection discards the confirmations that the node has not read.
        if link is not None and not self._is_flushed and sent:
            losses.unconfirmed += sent
            cause = ", because its node has not answered"
        else:
            losses.unconfirmed += self._unsaved_at_node
            cause = ", because its node cannot reach a leader" if self._unsaved_at_node else ""
        if skipped := self._held.unreleased + losses.unstarted:
            message = "this worker is stopping, and skipped %s after it had released %s, because %s%s%s"
            log.warning(message, counted(skipped, "release"), sessions, why_skipped, losses.as_sentence(), cause)
        elif losses.as_sentence():
            log.warning("this worker is stopping, and released %s%s%s", sessions, losses.as_sentence(), cause)
        elif released:
            took_s = (self._now_ns() - self._begun_ns) / 1e9
            log.info("this worker is stopping, and released %s in %.1f s", sessions, took_s)
