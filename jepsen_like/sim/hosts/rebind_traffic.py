"""The rebinds of a run `--with rebinds`, which `checkers/rebinds.py` judges.

Now and then a client's address changes a few times in a row, while its server saves. Sometimes another call meets
those, such as a reconnect or a close. Some rebinds come after their handle has ended.
"""

from collections.abc import Callable, Sequence
from random import Random

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.value_traffic import Begin
from jepsen_like.sim.machine.virtual_time import MS
from raftstore import Binding

PAUSE_MEAN_MS = 150  # between two bursts
CALLS = (1, 1, 2, 4, 7)  # in one burst
WAYS = ("rebind", "rebind", "save_once")
APART_MS = (0, 0, 0, 2, 20)
WITH_END = 0.3  # the share of bursts that meet one of these. With more, few clients would be served.
ENDS = ("get", "get", "reconnect", "reconnect", "roam", "login", "close", "logout", "migrate")


def rebound(binding: Binding, rng: Random) -> Binding:
    """Return another address of the same connection. Its transport id is unique, because histories show only that."""
    transport_id = f"{connection_of(binding)}.{rng.getrandbits(40):x}"
    return Binding(transport_id, binding.proto, f"203.0.113.{rng.randrange(250)}:{rng.randrange(1_024, 65_536)}")


def connection_of(binding: Binding | None) -> str | None:
    """Return the transport id that a login or a reconnect has named, whatever the rebinds since."""
    return None if binding is None else binding.transport_id.partition(".")[0]


class RebindTraffic:
    """Schedules those calls. It has its own random generator, so the other calls of a seed do not depend on it."""

    def __init__(self, world: World, begin: Begin, served_slots: Callable[[], Sequence[int]]) -> None:
        self._world = world
        self._begin = begin
        self._served_slots = served_slots
        self._rng = Random(f"rebind traffic:{world.plan.seed}")

    def start(self) -> None:
        """Keep making calls until the faults end."""
        self._world.later(int(self._rng.expovariate(1 / PAUSE_MEAN_MS) * MS), self._burst)

    def _burst(self) -> None:
        if self._world.is_ending:
            return
        rng, after_ms = self._rng, 0
        if slots := self._served_slots():
            slot = rng.choice(slots)
            ways = ["rebind", *rng.choices(WAYS, k=rng.choice(CALLS) - 1)]
            if rng.random() < WITH_END:
                ways.insert(rng.randint(0, len(ways)), rng.choice(ENDS))
            for way in ways:
                self._world.later(after_ms * MS, self._unless_ending, way, slot)
                after_ms += rng.choice(APART_MS)
        self.start()

    def _unless_ending(self, way: str, slot: int) -> None:
        if not self._world.is_ending:
            self._begin(way, slot, self._rng)
