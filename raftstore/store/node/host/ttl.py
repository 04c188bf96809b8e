"""The timers that follow the TTL of each session with a live handle.

`KeepAlive` renews the TTL when half of it remains.

`Expiries` ends a worker's handle when its session expires, without waiting for the cluster to record that. An embedded
handle compares the expiry with the clock at each check. A worker cannot, because it does not hear of renewals. If the
node is paused, the worker's deadline is the bound.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from raftstore.errors import RaftstoreError
from raftstore.store.node.host.backlog import Backlog
from raftstore.store.node.host.entries import HandleEntry, HandleIndex, Holder
from raftstore.store.node.host.states import State
from raftstore.store.node.host.writes import HandleWrites
from raftstore.store.node.serving.serving_node import ServingNode
from raftstore.store.ownership.sweep import TTL_EXPIRED

log = logging.getLogger("raftstore.node")

RENEW_AGAIN_S = 0.5  # how long a host waits after a failed renewal

_TIMER_STEP_S = 0.001  # A shorter timer may fire without delay, again and again.


class KeepAlive:
    """The renewals of one node. Only the node's event loop uses it."""

    def __init__(self, runtime: ServingNode, index: HandleIndex, writes: HandleWrites) -> None:
        self._runtime = runtime
        self._index = index
        self._writes = writes
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._backlog = Backlog(self._renew)

    def ttl_ms(self, holder: Holder, asked_ms: int | None = None) -> int | None:
        """Return the TTL that the holder's renewals set, or None. `asked_ms` is that of the handle's call."""
        if holder.keep_alive_ms is None:
            return None
        return min(asked_ms or holder.keep_alive_ms, int(self._runtime.machine.params["ttl_max_ms"]))

    def plan(self, entry: HandleEntry, pause_s: float = 0.0) -> None:
        """Schedule the next renewal of the handle's session, no sooner than after the pause."""
        ttl_ms = self.ttl_ms(entry.holder, entry.ttl_ms)
        if ttl_ms is None or entry.state is not State.LIVE:
            return
        self.cancel(entry.session_id)
        left_ms = entry.handle.session.expires_at_ms - self._runtime.core.cluster_clock.now_ms()
        delay_s = max(pause_s, (left_ms - ttl_ms / 2) / 1_000)
        loop = asyncio.get_running_loop()
        self._timers[entry.session_id] = loop.call_later(delay_s, self._backlog.add, entry.session_id)

    def cancel(self, session_id: str) -> None:
        """Drop the session's scheduled renewal."""
        if timer := self._timers.pop(session_id, None):
            timer.cancel()

    def stop(self) -> None:
        """Cancel the renewals in progress."""
        self._backlog.cancel()

    async def _renew(self, session_id: str) -> None:
        entry = self._index.live.get(session_id)
        if entry is None or not entry.handle:
            return
        ttl_ms = self.ttl_ms(entry.holder, entry.ttl_ms)
        assert ttl_ms is not None
        try:
            await self._writes.renew(entry, ttl_ms)
        except RaftstoreError as problem:
            log.debug("session %s was not renewed: %s", session_id, problem)
            self.plan(entry, RENEW_AGAIN_S)
        else:
            self.plan(entry)


class Expiries:
    """The expiry timers of one node. Only the node's event loop uses it."""

    def __init__(self, runtime: ServingNode, index: HandleIndex, end: Callable[[str, str], object]) -> None:
        self._runtime = runtime
        self._index = index
        self._end = end
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def watch(self, session_id: str) -> None:
        """Schedule the end of the session's handle. Call this again if the expiry moves earlier."""
        self.cancel(session_id)
        entry = self._index.live.get(session_id)
        if entry is not None and entry.holder.is_remote:
            delay_s = max(_TIMER_STEP_S, self._left_ns(session_id) / 1e9)
            self._timers[session_id] = asyncio.get_running_loop().call_later(delay_s, self._check, session_id)

    def cancel(self, session_id: str) -> None:
        """Drop the timer of a handle that has ended."""
        if timer := self._timers.pop(session_id, None):
            timer.cancel()

    def _check(self, session_id: str) -> None:
        if self._left_ns(session_id) > 0:
            self.watch(session_id)
        elif session_id in self._runtime.owned:  # Otherwise its removal ends the handle, for its own reason.
            self._end(session_id, TTL_EXPIRED)

    def _left_ns(self, session_id: str) -> int:
        return self._runtime.owned.expires_ns(session_id) - self._runtime.clock.now_ns()
