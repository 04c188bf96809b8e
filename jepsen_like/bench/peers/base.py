"""What a system needs to take part in the benchmark: three nodes in a directory, and a caller process for each.

The node runs either next to its caller process or inside it.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from jepsen_like.bench.caller_process import ANSWER_TIMEOUT_S, BenchFailed, CallerProcesses
from jepsen_like.bench.plan import Case
from raftstore.testing.processes import ProcessCluster
from raftstore.testing.waiting import until

NODES = ("n1", "n2", "n3")
CALLERS = " callers"  # name suffix of a process without a node
POLL_S = 0.05
LEADER_WAIT_S = 20.0


@dataclass(frozen=True, slots=True)
class Presence:
    """Whether a system can be measured here. `version` is None if it cannot, and `missing` says how to get it."""

    version: str | None
    missing: str = ""


class Peer(Protocol):
    """One system of the comparison."""

    @property
    def name(self) -> str:
        """Its name in result tables."""

    @property
    def about(self) -> str:
        """What a reader must know to interpret its results, in one sentence."""

    def presence(self) -> Presence:
        """Find out whether the system is installed."""

    def supports(self, case: Case) -> bool:
        """Whether the system can do what the case measures."""

    async def start(self, directory: Path) -> BenchCluster:
        """Start three nodes with callers in an empty directory, and return when they are ready.

        Leaves nothing behind if it fails.
        """


class BenchCluster:
    """Three running nodes with their callers.

    `servers` holds the nodes, if they are separate processes. Otherwise it stays empty, and the nodes run inside the
    processes of `callers`. `ports` are the nodes' peer ports.
    """

    def __init__(self, directory: Path, targets: Mapping[str, Mapping[str, Any]], ports: Collection[int] = ()) -> None:
        self.callers = CallerProcesses(directory, targets)
        self.servers = ProcessCluster(targets, directory)
        self.ports = ports

    async def start_callers(self) -> None:
        """Start the caller processes, and wait until they are ready."""
        for node in self.callers.node_ids:
            await self.callers.start(node)
        await asyncio.gather(*(self.callers.answer(node) for node in self.callers.node_ids))

    def close(self) -> None:
        """Kill all processes, and wait until they have exited."""
        self.callers.close()
        self.servers.kill(*self.servers.processes)

    async def ask(self, node: str, do: str, *, takes_s: float = 0.0, **arguments: Any) -> dict[str, Any]:
        """Send a request to a node's caller process. Raises BenchFailed if it fails.

        `takes_s` is the expected duration of the request. The usual response timeout is added to it.
        """
        answer = await self.callers.ask(node, do, within_s=ANSWER_TIMEOUT_S + takes_s, **arguments)
        if "error" in answer:
            raise BenchFailed(f"{node} could not {do}: {answer['error']}")
        return answer

    async def leader(self) -> str:
        """Wait for a leader, and return its name."""

        async def named_leader() -> str | None:
            for node in self.callers.node_ids:
                found = (await self.ask(node, "leader"))["leader"]
                if found is not None:
                    return str(found)
            return None

        return await until(
            named_leader, within_s=LEADER_WAIT_S, poll_s=POLL_S, error=lambda _: BenchFailed("no leader")
        )

    async def syncs(self) -> int | None:
        """Return the nodes' total number of file syncs since startup, or None if that cannot be measured."""
        if self.servers.processes:
            return None
        counted = await asyncio.gather(*(self.ask(node, "counters") for node in self.callers.node_ids))
        return sum(int(one["syncs"]) for one in counted)

    def pids(self) -> dict[str, int]:
        """Return the processes by name: "n1" is a node, and "n1 callers" is a process that holds only callers.

        Exited processes are included, so that no figure silently lacks their share.
        """
        servers = {node: process.pid for node, process in self.servers.processes.items()}
        suffix = CALLERS if servers else ""
        callers = {node + suffix: process.pid for node, process in self.callers.processes.items()}
        return servers | callers


@contextlib.asynccontextmanager
async def starting(cluster: BenchCluster) -> AsyncIterator[BenchCluster]:
    """Start the nodes inside this context. Their callers are started on exit.

    If anything fails, it kills all processes.
    """
    try:
        yield cluster
        await cluster.start_callers()
    except BaseException:
        cluster.close()
        raise


def cores() -> int:
    """Return how many CPUs this process may use."""
    return len(os.sched_getaffinity(0))
