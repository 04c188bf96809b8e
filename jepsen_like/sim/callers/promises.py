"""Data paths in other processes. They cannot call `owns()` per packet, so they ask their node for a `promise`.

Such a data path acts for the session until the promised time has elapsed, whatever happens to the node. It measures
that time from before its request. `watch` checks that no other process owns the session during that interval of world
time.
"""

from __future__ import annotations

from random import Random

from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.watch import Interval
from jepsen_like.sim.machine.virtual_time import MS

ASKS_EVERY_MS = 400  # the mean interval, per node
WANTED_MS = (50, 250, 1_000)


class RemoteDataPaths:
    """The data paths next to all nodes. They keep requesting promises until the run ends."""

    def __init__(self, load: SimLoad) -> None:
        self._load = load
        self._world = load.world
        self._rng = Random(f"promises:{load.plan.seed}")
        self._ask_all()

    def _ask_all(self) -> None:
        world, rng = self._world, self._rng
        for process in world.serving(also_stopping=True):
            work = self._ask(process, rng.choice(self._load.known).key, rng.choice(WANTED_MS), world.scheduler.now)
            process.loop.run(process.loop.create_task, work)
        if not world.is_ending:
            world.later(int(rng.expovariate(1 / ASKS_EVERY_MS) * MS), self._ask_all)

    async def _ask(self, process: Process, session_id: str, for_ms: int, asked_at: int) -> None:
        answer = await process.node.promise(session_id, for_ms=for_ms)
        now, end = self._world.scheduler.now, asked_at + answer["valid_ms"] * MS
        if answer["epoch"] is not None and end > now:
            self._world.reached["promise"] += 1
            self._world.promise.vouch(process.name, session_id, Interval(process.node_id, answer["epoch"], now, end))
