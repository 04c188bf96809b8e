"""A node that serves workers as `raftstore run` does, and measures the pauses of its own event loop."""

import asyncio
import gc
import time
from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.targets.holder import session_id_of
from jepsen_like.bench.targets.pauses import PauseWatch
from raftstore import ClusterConfig, calm_collector
from raftstore.local import LocalNode
from raftstore.node.service_api import resume_arrivals_with
from raftstore.service import configure_logging
from raftstore.service.collector import collect_garbage
from raftstore.service.resumer import Resumer
from raftstore.testing.waiting import until

EMPTY_WAIT_S = 300.0
RENEWALS_AT_ONCE = 256


class WatchedNode:
    """The node runs on the main thread's loop."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._node = LocalNode(ClusterConfig.load(given["config"]), given["node"], own_thread=False)

    async def open(self) -> None:
        configure_logging(self._node.node_id, "info", "text")
        resume_arrivals_with(self._node, Resumer(self._node))
        await self._node.start()
        calm_collector()
        self._collector = asyncio.create_task(collect_garbage(self._node))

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

    # ---- events
    async def collect(self, generation: int) -> dict[str, Any]:
        """Collect the garbage of this generation and the younger ones."""
        gc.collect(generation)
        return {}

    async def drain(self) -> dict[str, Any]:
        """Drain the node, and return the result."""
        return dict(await self._node.drain())

    async def stop(self) -> dict[str, Any]:
        """Stop the node gracefully. The process keeps running."""
        await self._node.stop()
        return {}

    async def isolate(self, peers: list[str]) -> dict[str, Any]:
        """Cut the links to exactly these nodes."""
        self._node.isolate(set(peers))
        return {}

    async def expire_together(self, count: int, in_s: float) -> dict[str, Any]:
        """Change the TTLs of the first sessions of a `Holder`, so that all end after this time."""
        end_s = time.monotonic() + in_s
        session_ids = map(session_id_of, range(count))

        async def one_by_one() -> None:
            for session_id in session_ids:
                session = await self._node.get(session_id, consistency="local")
                ttl_ms = round((end_s - time.monotonic()) * 1_000)
                await self._node.renew(session_id, expected_version=session.state_version, ttl_ms=ttl_ms)

        await asyncio.gather(*(one_by_one() for _ in range(RENEWALS_AT_ONCE)))
        return {}

    async def until_empty(self) -> dict[str, Any]:
        """Return when the cluster has recorded the end of all sessions of this node."""
        runtime = self._node._runtime
        await until(lambda: not runtime.machine.tally.owned.get(runtime.node_id), within_s=EMPTY_WAIT_S)
        return {}


def target(given: Mapping[str, Any]) -> WatchedNode:
    return WatchedNode(given)
