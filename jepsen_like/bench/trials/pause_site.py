"""The cluster in which the `pauses` trial causes one event, and the measurement of its nodes' loops."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES, BenchCluster, starting
from jepsen_like.bench.peers.raftstore import STORAGE
from jepsen_like.bench.targets.pauses import TICK_S
from jepsen_like.cluster.installation import Installation
from jepsen_like.cluster.proxy import Proxies, Shape
from raftstore.testing.files import CONFIG_NAME, free_ports, write_cluster
from raftstore.testing.waiting import until

# So long that neither a pause nor other load causes a second event, such as an election.
TIMING = {
    "election_timeout_min_ms": 3_000,
    "election_timeout_max_ms": 4_000,
    "heartbeat_interval_ms": 300,
    "lease_ttl_ms": 10_000,
    "loop_stall_max_ms": 2_500,  # A reconnect waits for a dead worker's deadline, but only for 3 s.
    "op_timeout_ms": 30_000,
    "op_timeout_max_ms": 60_000,
}
SESSIONS = {"freeze_timeout_ms": 200_000, "reattach_window_ms": 600_000}
PATIENCE_S = 600.0  # for each step of an event
COUNT_EVERY_S = 0.1
SPARE = "spare"  # the second worker of the node that has the handles


@dataclass(frozen=True)
class Setup:
    """What an event needs of its cluster. `options` are those of the hosts."""

    is_embedded: bool = False
    takes_arrivals: bool = True
    takeover: str = "manual"
    round_trip_ms: float = 0.0
    options: Mapping[str, Any] = field(default_factory=dict)


class PauseSite:
    """Three nodes with a server each, which has the name of its node. The follower `owner` gets all the handles."""

    def __init__(self, nodes: BenchCluster, servers: BenchCluster, owner: str, handles: int) -> None:
        self.nodes = nodes
        self.servers = servers
        self.owner = owner
        self.others = [node for node in NODES if node != owner]
        self.handles = handles
        self.measured: dict[str, dict[str, float]] = {}  # by the name of the event

    async def ask_owner(self, do: str, **arguments: Any) -> dict[str, Any]:
        """Send a request to the node that has the handles."""
        return await self.nodes.ask(self.owner, do, takes_s=PATIENCE_S, **arguments)

    async def log_in(self) -> None:
        """Give the owner's server its handles."""
        await self.servers.ask(self.owner, "log_in", takes_s=PATIENCE_S, numbers=[self.handles])

    async def until_live(self, servers: Sequence[str], count: int) -> None:
        """Wait until these servers together have this many live handles."""

        async def has_count() -> bool:
            answers = await asyncio.gather(*(self.servers.ask(server, "held") for server in servers))
            return bool(sum(answer["live"] for answer in answers) == count)

        what = f"{count:,} handles are live at {', '.join(servers)}"
        await until(has_count, what, within_s=PATIENCE_S, poll_s=COUNT_EVERY_S, error=BenchFailed)

    @asynccontextmanager
    async def watching(self, event: str, nodes: Sequence[str] = NODES) -> AsyncIterator[None]:
        """Record how long the block takes, and the CPU time and the longest pauses of these nodes meanwhile."""
        await asyncio.gather(*(self.nodes.ask(node, "watch") for node in nodes))
        begun_s = time.monotonic()
        cpu_before_s = self._cpu_seconds(nodes)
        yield
        took = {"seconds": time.monotonic() - begun_s, "cpu_seconds": self._cpu_seconds(nodes) - cpu_before_s}
        await asyncio.sleep(2 * TICK_S)  # The CPU time of a turn is known only at the next tick.
        pauses = await asyncio.gather(*(self.nodes.ask(node, "watched") for node in nodes))
        self.measured[event] = took | {key: max(one[key] for one in pauses) for key in pauses[0]}

    def _cpu_seconds(self, nodes: Sequence[str]) -> float:
        return sum(processes.cpu_seconds(self.nodes.callers.processes[node].pid) or 0.0 for node in nodes)


@asynccontextmanager
async def pause_site(
    directory: Path, installation: Installation | None, setup: Setup, handles: int
) -> AsyncIterator[PauseSite]:
    """Run a cluster without sessions. With `installation` it runs another release."""
    host = {"target": "holder", "options": setup.options, "takes_arrivals": setup.takes_arrivals}
    async with AsyncExitStack() as stack:
        tables = await stack.enter_async_context(_links(setup.round_trip_ms))
        write_cluster(directory, tables, takeover=setup.takeover, timing=TIMING, sessions=SESSIONS, storage=STORAGE)
        target = host if setup.is_embedded else {"target": "watched_node"}
        given = {node: {**target, "config": str(directory / CONFIG_NAME), "node": node} for node in NODES}
        nodes = servers = stack.enter_context(closing(await _start(directory, given, installation)))
        leader = await nodes.leader()
        owner = next(node for node in NODES if node != leader)
        if not setup.is_embedded:
            node_of = {node: node for node in NODES} | {SPARE: owner}
            given = {worker: {**host, "endpoint": nodes.callers.endpoint(node)} for worker, node in node_of.items()}
            (directory / "workers").mkdir()
            servers = stack.enter_context(closing(await _start(directory / "workers", given, installation)))
        yield PauseSite(nodes, servers, owner, handles)


async def _start(
    directory: Path, given: Mapping[str, Mapping[str, Any]], installation: Installation | None
) -> BenchCluster:
    async with starting(BenchCluster(directory, given)) as cluster:
        if installation is not None:
            cluster.callers.use(installation)
        return cluster


@asynccontextmanager
async def _links(round_trip_ms: float) -> AsyncIterator[dict[str, dict[str, str]]]:
    """Yield the [[node]] tables of nodes that are this far apart."""
    free = iter(free_ports(2 * len(NODES)))
    ports = {node: (next(free), next(free)) for node in NODES}
    if not round_trip_ms:
        yield {node: {"peer": f"127.0.0.1:{own}"} for node, (_, own) in ports.items()}
        return
    proxies = Proxies(ports, lambda _port: "any node", random.Random(0))  # Only a cut depends on who dials.
    try:
        await proxies.start()
        proxies.shape(Shape(delay_ms=round_trip_ms / 2))
        yield {node: {"peer": f"127.0.0.1:{proxy}", "bind": f"127.0.0.1:{own}"} for node, (proxy, own) in ports.items()}
    finally:
        await proxies.close()
