"""Measures the CPU time of an idle fleet: `raftstore run` on five voters and many learners, with the default timing."""

import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.cluster import nap
from jepsen_like.bench.trials.turns import in_turns, labelled
from jepsen_like.cluster.installation import Installation
from raftstore.members import LEARNER, VOTER
from raftstore.testing.processes import LocalProcesses


class FleetProcesses(LocalProcesses):
    """The nodes of this installation, or of another one."""

    installation: Installation | None = None

    def program(self) -> list[str]:
        return super().program() if self.installation is None else self.installation.program


@dataclass(frozen=True)
class Fleet:
    """The fleet gets `settle_seconds` to settle, and is then watched for `seconds`."""

    nodes: int = 32
    voters: int = 5
    settle_seconds: float = 3.0
    seconds: float = 15.0
    beside: Sequence[Installation] = ()
    name: str = "fleet"
    about: str = "CPU time of the leader and the learners of 32 idle nodes"

    @property
    def estimate_seconds(self) -> float:
        return (1 + len(self.beside)) * (self.nodes / 2 + self.settle_seconds + self.seconds)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        rows = await in_turns(self._measure, self.beside, directory)
        return TrialResult({"rows": rows}, [finding for row in rows for finding in self._findings(row)])

    async def _measure(self, directory: Path, installation: Installation | None) -> dict[str, Any]:
        roles = {f"n{number}": VOTER if number <= self.voters else LEARNER for number in range(1, self.nodes + 1)}
        fleet = FleetProcesses({node: {"role": role} for node, role in roles.items()}, directory=directory)
        fleet.installation = installation
        async with fleet:
            await nap(self.settle_seconds)
            leader = await fleet.leader()
            percent = await processes.core_percent(fleet.pids(), self.seconds)
            if await fleet.leader() != leader or len(percent) < self.nodes:
                raise BenchFailed("the fleet was not idle, because a node exited or the leader changed")
        learners = [percent[node] for node, role in roles.items() if role == LEARNER]
        return {"leader_percent": percent[leader], "learner_percent": statistics.median(learners), "percent": percent}

    def _findings(self, row: Mapping[str, Any]) -> list[Figure]:
        names = {"leader_percent": "the leader", "learner_percent": "the median learner"}
        return [
            Figure(labelled(f"{self.nodes} idle nodes, share of a core: {who}", row), row[key], "%")
            for key, who in names.items()
        ]
