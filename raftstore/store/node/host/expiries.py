"""Ends each handle of a worker when its session expires, without waiting for the cluster to record that.

An embedded handle compares the expiry with the clock at each check. A worker cannot, because it does not hear of
renewals. If the node is paused, the worker's deadline is the bound.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from raftstore.store.node.host.entries import HandleIndex
from raftstore.store.node.serving.serving_node import ServingNode
from raftstore.store.ownership.sweep import TTL_EXPIRED

_TIMER_STEP_S = 0.001  # A shorter timer may fire without delay, again and again.


class Expiries:
    """The timers of one node. Only the node's event loop uses it."""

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
