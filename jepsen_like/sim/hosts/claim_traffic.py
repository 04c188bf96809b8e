"""The claims of a run, which are logins with `replace=False`. `checkers/host_rules.py` judges them.

Each round picks an id, may first close, move or end its session, and then sends claims for it to random nodes. The
faults of the run supply the sessions whose owner is dead or cut off.

Up to three claims race for one id. It may be free, live, detached, frozen, held by a dead owner, or just ended.
"""

from random import Random

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.value_traffic import Begin
from jepsen_like.sim.machine.virtual_time import MS

ROUND_MEAN_MS = 600  # between two rounds
PRELUDES = (None, None, None, "close", "migrate", "logout", "logout", "terminate")  # what precedes a round's claims
AFTER_MS = (0, 3, 10, 30, 200)  # from the prelude to the claims
CLAIMANTS = (1, 2, 2, 3)
APART_MS = (0, 0, 0, 3, 30)  # the further delay of each claim


class ClaimTraffic:
    """Schedules those calls, with a random generator of its own."""

    def __init__(self, world: World, begin: Begin) -> None:
        self._world = world
        self._begin = begin
        self._rng = Random(f"claim traffic:{world.plan.seed}")

    def start(self) -> None:
        """Keep making claims until the faults end."""
        self._world.later(int(self._rng.expovariate(1 / ROUND_MEAN_MS) * MS), self._round)

    def _round(self) -> None:
        if self._world.is_ending:
            return
        rng = self._rng
        slot = rng.randrange(self._world.plan.keys)
        if prelude := rng.choice(PRELUDES):
            self._begin(prelude, slot, rng)
        after_ms = rng.choice(AFTER_MS)
        for _ in range(rng.choice(CLAIMANTS)):
            self._world.later((after_ms + rng.choice(APART_MS)) * MS, self._claim, slot)
        self.start()

    def _claim(self, slot: int) -> None:
        if not self._world.is_ending:
            self._begin("claim", slot, self._rng)
