"""One run: the opening, and then the random faults. They share no cluster."""

import asyncio
import random
import time
from pathlib import Path
from typing import Any

import click

from jepsen_like import history
from jepsen_like import store as runs
from jepsen_like.cluster.cluster import ClusterError
from jepsen_like.commands import cancel_when_interrupted
from jepsen_like.history import Event
from jepsen_like.opening.handles import opening
from jepsen_like.rules import tally
from jepsen_like.scratch import scratch_directory
from jepsen_like.workers import outcome
from jepsen_like.workers.processes import WorkerProcesses
from jepsen_like.workers.schedule import NODES, next_round
from raftstore import RaftstoreError

EXTRA_ROUNDS_MAX = 3  # after the time limit, while the run is too weak to pass. After these its verdict is unknown.


class Run:
    """The history and all logs stay in `directory`. `defect` names a planted one for all nodes and workers."""

    def __init__(self, directory: Path, seed: int, time_limit_s: float, has_opening: bool, defect: str | None) -> None:
        self.events: list[Event] = []
        self.obstacle = ""  # what has ended the run early, other than a broken rule
        self._directory = directory
        self._seed = seed
        self._time_limit_s = time_limit_s
        self._has_opening = has_opening
        self._defect = defect

    async def complete(self) -> None:
        """Run to the end, or to an obstacle, and store the history."""
        work = asyncio.ensure_future(self._work())
        cancel_when_interrupted(work)
        try:
            await work
        except (ClusterError, RaftstoreError) as problem:
            self.obstacle = str(problem)
        except asyncio.CancelledError:
            self.obstacle = "the run was interrupted"
        history.write(self._directory / "history.jsonl", self.events)

    async def _work(self) -> None:
        if self._has_opening:
            await self._open()
        if not outcome.judge_rules(self.events).kinds:
            await self._run_random_faults()

    async def _open(self) -> None:
        click.echo("The opening tries each rule. --no-opening skips it.")
        began = time.monotonic()
        logs = self._directory / "opening"
        logs.mkdir()
        await opening.play(logs, self._defect, self._record)
        click.echo(f"The opening took {time.monotonic() - began:.0f} s.")

    def _record(self, f: str, value: dict[str, Any]) -> None:
        event = {"time": time.monotonic_ns(), "type": "info", "process": tally.PROCESS, "f": f, "value": value}
        self.events.append({**event, "key": None, "node": None})

    async def _run_random_faults(self) -> None:
        with scratch_directory() as scratch:
            site = WorkerProcesses(scratch, self._directory, self._seed, self._defect)
            try:
                await _inject_faults(site, self._seed, self._time_limit_s)
            finally:
                site.close()
                runs.keep_files(scratch, self._directory, NODES, with_data=False)
                self.events += site.events()


async def _inject_faults(site: WorkerProcesses, seed: int, time_limit_s: float) -> None:
    rng = random.Random(f"{seed}:faults")
    await site.start()
    began = time.monotonic()
    while (elapsed_s := time.monotonic() - began) < time_limit_s:
        click.echo(f"{elapsed_s:5.0f} s  a round of faults begins")
        await _inject_round(site, rng)
    for _ in range(EXTRA_ROUNDS_MAX):
        if not (why := outcome.why_too_weak(site.events())):
            break
        click.echo(f"Another round begins, because {why}.")
        await _inject_round(site, rng)
    await site.stop_workers()


async def _inject_round(site: WorkerProcesses, rng: random.Random) -> None:
    for fault in next_round(rng):
        await site.inject(fault)
        await site.settle()
