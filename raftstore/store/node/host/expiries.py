"""Ends each handle of a worker when its session expires, without waiting for the cluster to record that.

An embedded handle compares the expiry with the clock at each check. A worker cannot, because it does not hear of
renewals. If the node is paused, the worker's deadline is the bound.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from raftstore.store.ownership.sweep import TTL_EXPIRED

if TYPE_CHECKING:
    from raftstore.store.node.host.bindings import Bindings

_TIMER_STEP_S = 0.001  # A shorter timer may fire without delay, again and again.


class Expiries:
    """The timers of one node. Only the node's event loop uses it."""

    def __init__(self, bindings: Bindings) -> None:
        self._bindings = bindings
        self._runtime = bindings.runtime
        self._timers: dict[str, asyncio.TimerHandle] = {}

    def watch(self, session_id: str) -> None:
        """Schedule the end of the session's handle. Call this again if the expiry moves earlier."""
        self.cancel(session_id)
        if self._bindings.has_workers and self._bindings.current(session_id) is not None:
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
            self._bindings.end(session_id, TTL_EXPIRED)

    def _left_ns(self, session_id: str) -> int:
        return self._runtime.owned.expires_ns(session_id) - self._runtime.clock.now_ns()
