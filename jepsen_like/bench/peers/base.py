"""What a system needs to take part in the benchmark: three nodes in a directory, and a process of callers for each.

The callers' process is beside the node, or the node runs inside it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from jepsen_like.bench.caller_process import ANSWER_TIMEOUT_S, BenchFailed, CallerProcess
from jepsen_like.bench.plan import Case
from raftstore.local import ChildProcess, dies_with_parent, kill_all, python_environment
from raftstore.testing.waiting import until

NODES = ("n1", "n2", "n3")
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
        """What the tables call it."""

    @property
    def about(self) -> str:
        """What a reader must know to judge its figures, in one sentence."""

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

    `hosts` are the processes of callers. `servers` are the nodes, if they are processes of their own. Otherwise the
    nodes run inside the hosts. `ports` are those on which the nodes speak to each other.
    """

    def __init__(self, directory: Path, targets: Mapping[str, Mapping[str, Any]], ports: Collection[int] = ()) -> None:
        self.directory = directory
        self.hosts = {node: host(directory, node, given) for node, given in targets.items()}
        self.servers: dict[str, ChildProcess] = {}
        self.ports = ports

    def serve(self, node: str, command: Sequence[str]) -> None:
        """Start a node that is a process of its own."""
        log = self.directory / f"{node}.log"
        self.servers[node] = ChildProcess(command, log=log, env=python_environment())

    async def start_hosts(self) -> None:
        """Start the processes of callers, and wait until they are ready."""
        for host in self.hosts.values():
            await host.start()
        await asyncio.gather(*(host.answer() for host in self.hosts.values()))

    async def stop(self) -> None:
        """End all processes, and return when they are gone."""
        for host in self.hosts.values():
            await host.kill()
        kill_all(list(self.servers.values()))

    async def ask(self, node: str, do: str, *, takes_s: float = 0.0, **arguments: Any) -> dict[str, Any]:
        """Ask the process of callers of a node. Raises BenchFailed if it cannot do that.

        `takes_s` says how long the request takes by itself. The usual time for an answer is added to it.
        """
        answer = await self.hosts[node].ask(do, within_s=ANSWER_TIMEOUT_S + takes_s, **arguments)
        if "error" in answer:
            raise BenchFailed(f"{node} could not {do}: {answer['error']}")
        return answer

    async def leader(self) -> str:
        """Wait until a node leads, and return its name."""

        async def named_leader() -> str | None:
            for node in self.hosts:
                found = (await self.ask(node, "leader"))["leader"]
                if found is not None:
                    return str(found)
            return None

        return await until(
            named_leader, within_s=LEADER_WAIT_S, poll_s=POLL_S, error=lambda _: BenchFailed("no leader")
        )

    async def syncs(self) -> int | None:
        """Return how often all nodes have synced a file since their start, or None if nobody can know that."""
        if self.servers:
            return None
        counted = await asyncio.gather(*(self.ask(node, "counters") for node in self.hosts))
        return sum(int(one["syncs"]) for one in counted)

    def pids(self) -> dict[str, int]:
        """Return the processes by name: "n1" is a node, and "n1 callers" is a process that holds only callers."""
        found = {node: child.pid for node, child in self.servers.items()}
        for node, host in self.hosts.items():
            if host.pid is not None:
                found[f"{node} callers" if self.servers else node] = host.pid
        return found


@contextlib.asynccontextmanager
async def starting(cluster: BenchCluster) -> AsyncIterator[BenchCluster]:
    """Start the nodes inside this context. At its end it starts their callers.

    If anything fails, it ends all processes.
    """
    try:
        yield cluster
        await cluster.start_hosts()
    except BaseException:
        await cluster.stop()
        raise


def host(directory: Path, node: str, given: Mapping[str, Any]) -> CallerProcess:
    """Return the process of callers for a node, which is not started yet. `given` says what they call."""
    command = [*dies_with_parent(), sys.executable, "-m", "jepsen_like.bench.host", json.dumps(given)]
    return CallerProcess(f"{node}'s callers", command, directory / f"{node}-callers.log", python_environment())


def cores() -> int:
    """Return how many processors this process may use."""
    return len(os.sched_getaffinity(0))
