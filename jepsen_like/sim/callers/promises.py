"""Data paths in other processes. They cannot call `owns()` per packet, so they ask their node for a `promise`.

Such a data path acts for the session until the promised time has elapsed, whatever happens to the node. It measures
that time from before its request. `watch` checks that no other process owns the session during that interval of world
time, and `hosts/state_watch.py` that no handle begins in it.
"""

from random import Random

from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.cluster.watch import Interval
from jepsen_like.sim.cluster.world import World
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
            ask_for_promise(world, process, rng.choice(self._load.known).key, rng.choice(WANTED_MS))
        if not world.is_ending:
            world.later(int(rng.expovariate(1 / ASKS_EVERY_MS) * MS), self._ask_all)


def ask_for_promise(world: World, process: Process, session_id: str, for_ms: int) -> None:
    """Let a data path next to this process request one promise, and rely on it."""
    asked_at = world.scheduler.now

    async def ask() -> None:
        answer = await process.node.promise(session_id, for_ms=for_ms)
        now, end = world.scheduler.now, asked_at + answer["valid_ms"] * MS
        if answer["epoch"] is not None and end > now:
            world.reached["promise"] += 1
            world.promise.vouch(process.name, session_id, Interval(process.node_id, answer["epoch"], now, end))
            if process.node._runtime.registry.index.live.get(session_id):
                world.violation("promise", f"{process.name} has promised {session_id}, which has a handle")

    process.loop.run(process.loop.create_task, ask())
