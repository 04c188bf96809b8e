"""A node that serves workers as `raftstore run` does, and measures the pauses of its own event loop."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Any

from raftstore import ClusterConfig, calm_collector
from raftstore.local import LocalNode

TICK_S = 0.002


class WatchedNode:
    """A pause is the time between two ticks of a timer on the node's loop.

    It is also measured in the CPU time of the loop's thread, which other load on the machine does not stretch.
    """

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._node = LocalNode(ClusterConfig.load(given["config"]), given["node"], own_thread=False, api=True)
        self._longest_s = 0.0
        self._longest_cpu_s = 0.0

    async def open(self) -> None:
        await self._node.start()
        calm_collector()

    async def close(self) -> None:
        await self._node.stop()

    async def leader(self) -> str | None:
        return self._node.status()["leader"]

    async def watch(self) -> dict[str, Any]:
        """Start measuring, until the process ends."""
        self._tick(time.monotonic(), time.thread_time())
        return {}

    async def watched(self) -> dict[str, Any]:
        """Return the longest pause since `watch`."""
        return {"pause_ms": self._longest_s * 1_000, "pause_cpu_ms": self._longest_cpu_s * 1_000}

    def _tick(self, previous_s: float, previous_cpu_s: float) -> None:
        now_s = time.monotonic()
        now_cpu_s = time.thread_time()
        self._longest_s = max(self._longest_s, now_s - previous_s)
        self._longest_cpu_s = max(self._longest_cpu_s, now_cpu_s - previous_cpu_s)
        asyncio.get_running_loop().call_later(TICK_S, self._tick, now_s, now_cpu_s)


def target(given: Mapping[str, Any]) -> WatchedNode:
    return WatchedNode(given)
