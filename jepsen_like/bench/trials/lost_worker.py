"""Measures how long a node's event loop pauses when a large worker dies, and another one inherits its sessions."""

from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.bench.peers.base import BenchCluster, starting
from jepsen_like.bench.peers.raftstore import RaftstoreEmbedded
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials import crowds
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.crowds import Counts

VICTIM = "victim"
HEIR = "heir"


@dataclass(frozen=True)
class LostWorker:
    """Kills a worker of the leader `kills` times for each of `client_counts`, each time in a new cluster.

    The other worker has `on_arrival`, and `idle_clients` of its own.
    """

    client_counts: Sequence[int] = (50_000,)
    kills: int = 3
    idle_clients: int = 200
    timing: Mapping[str, int] | None = None  # keys of the table [timing] in cluster.conf
    name: str = "lost-worker"
    about: str = "the longest pause of a node's loop when a large worker dies"

    @property
    def estimate_seconds(self) -> float:
        return self.kills * sum(10 + handles / 2_000 for handles in self.client_counts)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        result = TrialResult({}, [])
        for handles in self.client_counts:
            losses = []
            for number in range(1, self.kills + 1):
                say(f"a worker with {handles:,} handles dies, {number} of {self.kills} ...")
                home = directory / f"{handles}-{number}"
                home.mkdir()
                losses.append(await self._one(home, handles))
            result.figures[str(handles)] = losses
            result.findings.append(self._finding(handles, losses))
        return result

    async def _one(self, directory: Path, handles: int) -> dict[str, Any]:
        def has_inherited_all(counts: Counts) -> bool:
            return bool(counts[0]["inherited"] == handles)

        peer = RaftstoreEmbedded(target="watched_node", settings={"timing": self.timing or {}})
        with closing(await peer.start(directory)) as nodes:
            node = await nodes.leader()
            with closing(await _start_workers(directory, nodes.callers.endpoint(node))) as workers:
                await crowds.log_in(workers, {VICTIM: handles, HEIR: self.idle_clients})
                await nodes.ask(node, "watch")
                workers.callers.processes[VICTIM].begin_kill()
                (heir,) = await crowds.settled(workers, [HEIR], handles, has_inherited_all)
                pauses = await nodes.ask(node, "watched")
        return {**pauses, "inherited": heir["inherited"], "others_dropped": heir["own"]["dropped"]}

    def _finding(self, handles: int, losses: Sequence[Mapping[str, Any]]) -> Figure:
        def worst(key: str) -> float:
            return float(max(loss[key] for loss in losses))

        death = f"a worker with {handles:,} handles dies, and another has on_arrival"
        note = (
            f"worst of {len(losses)}; {worst('pause_cpu_ms'):,.0f} ms in CPU time; the other inherited at least "
            f"{min(loss['inherited'] for loss in losses):,}, and dropped up to {worst('others_dropped'):.0f} of its "
            f"own {self.idle_clients}"
        )
        return Figure(f"longest pause of the node's loop when {death}", worst("pause_ms"), "ms", note=note)


async def _start_workers(directory: Path, endpoint: str) -> BenchCluster:
    given = {"target": "crowd", "endpoint": endpoint}
    workers = BenchCluster(directory, {VICTIM: given, HEIR: {**given, "takes_arrivals": True}})
    async with starting(workers):
        return workers
