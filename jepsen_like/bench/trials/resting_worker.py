"""Measures the CPU time of a worker that only holds sessions, and of its node, which keeps them alive."""

from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import CALLERS, NODES
from jepsen_like.bench.peers.raftstore import RaftstoreWorker
from jepsen_like.bench.run import CREATES_PER_SECOND_MIN, Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.cluster import nap


@dataclass(frozen=True)
class RestingWorker:
    """One worker logs `handles` sessions in. It gets `settle_seconds` to settle, and is watched for `seconds`."""

    handles: int = 10_000
    settle_seconds: float = 1.0
    seconds: float = 10.0
    name: str = "worker"
    about: str = "CPU time of a worker at rest with many sessions"

    @property
    def estimate_seconds(self) -> float:
        return 5 + self.handles / 3_000 + self.settle_seconds + self.seconds

    async def run(self, directory: Path, say: Say) -> TrialResult:
        node = NODES[0]
        with closing(await RaftstoreWorker().start(directory)) as cluster:
            await cluster.ask(node, "prepare", takes_s=self.handles / CREATES_PER_SECOND_MIN, sessions=self.handles)
            await nap(self.settle_seconds)
            percent = await processes.core_percent(cluster.pids(), self.seconds)
            live = (await cluster.ask(node, "counters"))["handles"]
        if live != self.handles:
            raise BenchFailed(f"only {live:,} of {self.handles:,} handles stayed live")
        what = f"worker at rest with {self.handles:,} sessions, share of a core"
        note = f"a worker without sessions {percent[NODES[1] + CALLERS]:.2f} %; the node {percent[node]:.2f} %"
        finding = Figure(what, percent[node + CALLERS], "%", note=note)
        return TrialResult({"handles": self.handles, "core_percent": percent}, [finding])
