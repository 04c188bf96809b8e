"""Measures a drain and a restart with very many sessions, on three embedded nodes that do nothing else.

The trial `scale` measures both under full load. These two measure them in isolation, and can alternate with another
release.
"""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.cluster import TrialCluster, three_nodes
from jepsen_like.bench.trials.scale import AUDIT_BACKLOG_MAX, FILL_PART, NO_SWEEPS, PHASE_S
from jepsen_like.bench.trials.turns import in_turns, labelled
from jepsen_like.cluster.installation import Installation

CALLERS = 256  # per node, while the sessions are created


@dataclass(frozen=True)
class Drain:
    """One node owns all `sessions`, and hands them to the other two."""

    sessions: int = 100_000
    beside: Sequence[Installation] = ()
    name: str = "drain"
    about: str = "time and CPU time of a drain of very many sessions"

    @property
    def estimate_seconds(self) -> float:
        return (1 + len(self.beside)) * (5 + self.sessions / 3_000)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        rows = await in_turns(self._measure, self.beside, directory)
        return TrialResult({"sessions": self.sessions, "rows": rows}, [self._finding(row) for row in rows])

    async def _measure(self, directory: Path, installation: Installation | None) -> dict[str, Any]:
        giver = NODES[-1]
        async with three_nodes(directory, "raftstore_scale", installation, sessions=NO_SWEEPS) as cluster:
            await _fill(cluster, giver, self.sessions)
            await _audit_written(cluster)
            before = _cpu_seconds(cluster, NODES)
            drained = await cluster.ask(giver, "drain", takes_s=PHASE_S)
            await _audit_written(cluster)
            cpu_seconds = _cpu_seconds(cluster, NODES) - before
        if drained["moved"] != self.sessions:
            raise BenchFailed(f"the drain moved only {drained['moved']:,} of {self.sessions:,} sessions")
        return {"seconds": drained["seconds"], "cpu_us_per_session": cpu_seconds * 1e6 / self.sessions}

    def _finding(self, row: Mapping[str, Any]) -> Figure:
        what = labelled(f"drain of {self.sessions:,} sessions, CPU time of all nodes for each", row)
        return Figure(what, row["cpu_us_per_session"], "us", note=f"took {row['seconds']:.1f} s")


@dataclass(frozen=True)
class Restart:
    """The nodes create `sessions` together. Then a follower is killed, and restarted."""

    sessions: int = 1_000_000
    beside: Sequence[Installation] = ()
    name: str = "restart"
    about: str = "time until a killed node with very many sessions serves again"

    @property
    def estimate_seconds(self) -> float:
        return (1 + len(self.beside)) * (10 + self.sessions / 8_000)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        rows = await in_turns(self._measure, self.beside, directory)
        return TrialResult({"sessions": self.sessions, "rows": rows}, [self._finding(row) for row in rows])

    async def _measure(self, directory: Path, installation: Installation | None) -> dict[str, Any]:
        share = -(-self.sessions // len(NODES))
        async with three_nodes(directory, "raftstore_scale", installation, sessions=NO_SWEEPS) as cluster:
            await asyncio.gather(*(_fill(cluster, node, share) for node in NODES))
            await _audit_written(cluster)
            leader = await cluster.leader()
            follower = next(node for node in NODES if node != leader)
            killed_ns = cluster.kill(follower)
            await cluster.restart(follower)
            seconds = (cluster.now_ns() - killed_ns) / 1e9
            cpu_seconds = _cpu_seconds(cluster, [follower])
            known = (await cluster.ask(follower, "view"))["sessions_total"]
        if known < self.sessions:
            raise BenchFailed(f"{follower} has only {known:,} of {self.sessions:,} sessions after restarting")
        return {"seconds": seconds, "cpu_seconds": cpu_seconds}

    def _finding(self, row: Mapping[str, Any]) -> Figure:
        what = labelled(f"restart with {self.sessions:,} sessions, from the kill until the node serves", row)
        return Figure(what, row["seconds"], "s", note=f"its CPU time was {row['cpu_seconds']:.1f} s")


async def _fill(cluster: TrialCluster, node: str, sessions: int) -> None:
    for first in range(0, sessions, FILL_PART):
        last = min(first + FILL_PART, sessions)
        await cluster.ask(node, "fill", first=first, last=last, callers=CALLERS, takes_s=PHASE_S)


async def _audit_written(cluster: TrialCluster) -> None:
    """Wait until the audit files have nearly caught up, so that their cost is attributed to the work that caused it."""

    async def is_written() -> bool:
        return all(view["audit_backlog"] <= AUDIT_BACKLOG_MAX for view in await cluster.ask_all("view"))

    await cluster.until(is_written, "the audit files have caught up")


def _cpu_seconds(cluster: TrialCluster, nodes: Sequence[str]) -> float:
    total = 0.0
    for node in nodes:
        used = processes.cpu_seconds(cluster.pid(node))
        if used is None:
            raise BenchFailed(f"the process of {node} has exited")
        total += used
    return total
