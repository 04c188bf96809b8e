"""Three embedded nodes for a trial, which can be killed, frozen and restarted.

Every wait has a bound. If something does not happen in time, the trial fails with a message that says what it waited
for.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES, POLL_S, BenchCluster
from jepsen_like.bench.peers.raftstore import RaftstoreEmbedded
from jepsen_like.cluster.installation import Installation
from raftstore.system.clock import SystemClock
from raftstore.testing.child import EXIT_WAIT_S
from raftstore.testing.waiting import until

AGREE_WAIT_S = 60.0


class TrialCluster:
    """Three nodes. Killed and frozen nodes receive no requests."""

    def __init__(self, cluster: BenchCluster) -> None:
        self._cluster = cluster
        self._nodes = cluster.callers  # Each node runs inside the process of its callers.
        self._away: set[str] = set()
        self.now_ns = SystemClock().now_ns

    @property
    def present(self) -> list[str]:
        """The nodes that are currently running."""
        return [node for node in NODES if node not in self._away]

    def pid(self, node: str) -> int:
        """Return the process of a node."""
        return self._nodes.processes[node].pid

    async def ask(self, node: str, do: str, **arguments: Any) -> dict[str, Any]:
        """Send a request to the process of a node."""
        return await self._cluster.ask(node, do, **arguments)

    async def ask_all(self, do: str, nodes: Sequence[str] | None = None, **arguments: Any) -> list[dict[str, Any]]:
        """Send a request concurrently to the given nodes, or to all running ones. Returns the responses in order."""
        chosen = self.present if nodes is None else nodes
        return list(await asyncio.gather(*(self.ask(node, do, **arguments) for node in chosen)))

    async def callers(self, count: int, pace_s: float) -> None:
        """Start `count` callers at each running node."""
        await self.ask_all("gather", callers=count, pace_s=pace_s)
        await self.ask_all("begin")

    # ---- what happens to nodes
    def kill(self, node: str) -> int:
        """Kill a node, and return the timestamp in nanoseconds. Does not wait for the process to exit."""
        moment_ns = self.now_ns()
        self._nodes.processes[node].begin_kill()
        self._away.add(node)
        return moment_ns

    def freeze(self, node: str) -> int:
        """Suspend a node until `thaw`, and return the timestamp in nanoseconds."""
        moment_ns = self.now_ns()
        self._nodes.freeze(node)
        self._away.add(node)
        return moment_ns

    def thaw(self, node: str) -> None:
        """Resume a frozen node."""
        self._nodes.thaw(node)
        self._away.discard(node)

    async def restart(self, node: str) -> None:
        """Restart a killed node with its old files, and return when it is ready."""
        await self._nodes.wait_ended(node, EXIT_WAIT_S)
        await self._nodes.start(node)
        await self._nodes.answer(node)
        self._away.discard(node)

    # ---- waiting
    async def leader(self) -> str:
        """Wait until all running nodes are ready, are connected to each other and agree on a leader. Return it.

        A node that comes back is ready as soon as its leader reaches it. If a trial killed that leader before the
        others have reached the node, there would be two faults at once.
        """

        async def agreed_leader() -> str | None:
            views = await self.ask_all("view")
            named = {view["leader"] for view in views}
            is_whole = all(view["ready"] and view["connected"] == len(views) - 1 for view in views)
            return str(views[0]["leader"]) if is_whole and len(named) == 1 and named <= set(self.present) else None

        return await self.until(agreed_leader, "all nodes are ready, linked, and agree on a leader")

    async def until[T](self, ask: Callable[[], Awaitable[T | None]], what: str) -> T:
        """Return the first truthy result. Raises BenchFailed, which names `what`, if that takes too long."""
        return await until(ask, what, within_s=AGREE_WAIT_S, poll_s=POLL_S, error=BenchFailed)


async def nap(seconds: float) -> None:
    """Sleep while the measurement runs. Returns immediately if the time is negative."""
    await asyncio.sleep(max(0.0, seconds))


@contextlib.asynccontextmanager
async def three_nodes(
    directory: Path,
    target: str = "raftstore_trials",
    installation: Installation | None = None,
    **settings: Mapping[str, int],
) -> AsyncIterator[TrialCluster]:
    """Start three nodes, which are ready inside this context and gone after it.

    With `installation` they run another release. `settings` are tables of cluster.conf.
    """
    cluster = await RaftstoreEmbedded(target=target, settings=settings, installation=installation).start(directory)
    try:
        trial = TrialCluster(cluster)
        await trial.leader()
        yield trial
    finally:
        cluster.close()
