"""A node that serves workers as `raftstore run` does, and measures the pauses of its own event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.targets.pauses import PauseWatch
from raftstore import ClusterConfig, calm_collector
from raftstore.local import LocalNode
from raftstore.service import configure_logging
from raftstore.service.resumer import Resumer
from raftstore.store.node.service_api import resume_arrivals_with


class WatchedNode:
    """The node runs on the main thread's loop."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._node = LocalNode(ClusterConfig.load(given["config"]), given["node"], own_thread=False, api=True)

    async def open(self) -> None:
        configure_logging(self._node.node_id, "info", "text")
        resume_arrivals_with(self._node, Resumer(self._node))
        await self._node.start()
        calm_collector()

    async def close(self) -> None:
        await self._node.stop()

    async def leader(self) -> str | None:
        return self._node.status()["leader"]

    async def watch(self) -> dict[str, Any]:
        """Start measuring pauses."""
        self._pauses = PauseWatch(asyncio.get_running_loop())
        return {}

    async def watched(self) -> dict[str, Any]:
        """Return the longest pauses since `watch`."""
        return self._pauses.end()


def target(given: Mapping[str, Any]) -> WatchedNode:
    return WatchedNode(given)
