"""The extra reads and writes of a write-heavy run, which `checkers/handle_values.py` and `handle_writes.py` judge.

Now and then one client's server saves faster than the cluster commits, like a packet counter. The stream follows the
client from handle to handle, and a reader watches the value meanwhile. Other programs use the low-level `set_value`.

A stream saves every 15 ms for up to four seconds. Some reconnects of such a run have `if_unchanged`.
"""

from collections.abc import Callable, Sequence
from random import Random

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.virtual_time import MS

SAVE_EVERY_MS = 15  # The disks of such a run need longer for a commit.
GET_SHARE = 0.1  # gets for each save of a stream
STREAMS_MS = (300, 1_000, 4_000)  # The longest outlasts the run's TTL.
PAUSE_MEAN_MS = 2_000  # between two streams
ENDS = ("logout", "close", "reconnect", "reconnect", "migrate", "get")  # what meets the last saves of a stream
SET_MEAN_MS = 1_500  # between two calls of `set_value`

Begin = Callable[[str, int, Random], None]  # begins one of `HostLoad`'s ways for the client in this slot


class ValueTraffic:
    """Schedules those calls. It has its own random generator, so the other calls of a seed do not depend on it."""

    def __init__(self, world: World, begin: Begin, served_slots: Callable[[], Sequence[int]]) -> None:
        self._world = world
        self._begin = begin
        self._served_slots = served_slots
        self._rng = Random(f"value traffic:{world.plan.seed}")

    def start(self) -> None:
        """Keep making calls until the faults end."""
        self._after(PAUSE_MEAN_MS, self._next_stream)
        self._after(SET_MEAN_MS, self._set_value)

    def stream(self, slot: int, lasts_ms: int, end: str) -> None:
        """Have the server of this client save steadily, and then begin the way `end`."""
        if self._world.is_ending:
            return
        self._begin("save_once", slot, self._rng)
        if self._rng.random() < GET_SHARE:
            self._begin("get", slot, self._rng)
        if lasts_ms > 0:
            self._world.later(SAVE_EVERY_MS * MS, self.stream, slot, lasts_ms - SAVE_EVERY_MS, end)
        else:
            self._begin(end, slot, self._rng)

    def _next_stream(self) -> None:
        lasts_ms = self._rng.choice(STREAMS_MS)
        self.stream(self._any_slot(), lasts_ms, self._rng.choice(ENDS))
        self._world.later(lasts_ms * MS, self._after, PAUSE_MEAN_MS, self._next_stream)

    def _set_value(self) -> None:
        self._begin("set_value", self._any_slot(), self._rng)
        self._after(SET_MEAN_MS, self._set_value)

    def _any_slot(self) -> int:
        return self._rng.choice(self._served_slots() or range(self._world.plan.keys))

    def _after(self, mean_ms: int, step: Callable[[], None]) -> None:
        self._world.later(int(self._rng.expovariate(1 / mean_ms) * MS), self._unless_ending, step)

    def _unless_ending(self, step: Callable[[], None]) -> None:
        if not self._world.is_ending:
            step()
