"""Measures what three idle nodes cost: their CPU time and what they write, while they merely hold sessions.

The kernel counts the time of the whole process: the node's event loop, its threads, and the reader of the trial's
requests. The trial also reports how often the threads wake up. On a virtual machine waking up costs far more than the
few instructions that follow, so this number is what can be improved.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from jepsen_like.bench import processes
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.cluster import TrialCluster, nap, three_nodes


@dataclass(frozen=True)
class Idle:
    """The sizes of the trial.

    The cluster has `idle_sessions` in all. It gets `settle_seconds` to settle, and is then watched for `seconds`.
    """

    idle_sessions: int = 1_000
    settle_seconds: float = 5.0
    seconds: float = 20.0
    timing: Mapping[str, int] | None = None  # keys of the table [timing] in cluster.conf
    name: str = "idle"
    about: str = "CPU time and writes of three idle nodes with sessions"

    @property
    def estimate_seconds(self) -> float:
        return 5 + self.settle_seconds + self.seconds

    async def run(self, directory: Path, say: Say) -> TrialResult:
        async with three_nodes(directory, timing=self.timing or {}) as cluster:
            share = -(-self.idle_sessions // len(cluster.present))
            await asyncio.gather(*(cluster.ask(node, "own", sessions=share) for node in cluster.present))
            await nap(self.settle_seconds)
            leader = await cluster.leader()
            say(f"idle: {self.seconds:g} s ...")
            begun_ns = cluster.now_ns()
            before = _used(cluster)
            await nap(self.seconds)
            took_s = (cluster.now_ns() - begun_ns) / 1e9
            after = _used(cluster)
        cpu, wakes, written = (
            {node: processes.rate(before[node][n], after[node][n], took_s) for node in before} for n in range(3)
        )
        percent = {node: None if rate is None else 100 * rate for node, rate in cpu.items()}
        figures = {
            "leader": leader,
            "seconds": took_s,
            "core_percent": percent,
            "wakes_per_second": wakes,
            "written_bytes_per_second": written,
        }
        return TrialResult(figures, [finding(percent, wakes, written, leader)])


def _used(cluster: TrialCluster) -> dict[str, tuple[float | None, int | None, int | None]]:
    """Return the CPU time, the number of wake-ups and the written bytes of each node's process so far."""
    pids = {node: cluster.pid(node) for node in cluster.present}
    return {
        node: (processes.cpu_seconds(pid), processes.wakes(pid), processes.written_bytes(pid))
        for node, pid in pids.items()
    }


def _listed(rates: Mapping[str, float | None]) -> str:
    return ", ".join("?" if rate is None else f"{rate:.0f}" for rate in rates.values())


def finding(
    percent: Mapping[str, float | None],
    wakes: Mapping[str, float | None],
    written: Mapping[str, float | None],
    leader: str,
) -> Figure:
    """Return the finding for the busiest node."""
    known = {node: value for node, value in percent.items() if value is not None}
    what = "idle node, share of a core, the busiest of three"
    if len(known) < len(percent):
        return Figure(what, None, "%", note="this machine does not report CPU times")
    per_node = ", ".join(f"{node}{' (leader)' if node == leader else ''} {value:.2f}" for node, value in known.items())
    note = f"{per_node}; {_listed(wakes)} thread wake-ups/s; {_listed(written)} bytes written/s"
    return Figure(what, max(known.values()), "%", note=note)
