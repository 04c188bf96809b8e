"""When a run calls `end`. `end_calls.py` records the calls, and `checkers/ends.py` judges them.

Each round picks a session, often one whose owner is down, and may first move, save or end it. Then servers and
operators call `end` at random nodes, while the client may roam or log in again. Other rounds begin around an expiry.
Servers list the sessions meanwhile, as they do before a ban. `checkers/listings.py` judges that.
"""

from collections.abc import Sequence
from random import Random

from jepsen_like.sim.callers.load import Known
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.hosts.value_traffic import Begin
from jepsen_like.sim.machine.virtual_time import MS

END = "end"  # by a server
END_OF_A_LIFE = "end of a life"  # by a server, which passes a session that it has read earlier
OPERATORS_END = "operator's end"
FORCED_END = "forced end"
LISTING = "listing"

ROUND_MEAN_MS = 700  # between two rounds
PRELUDES = (None, None, None, "migrate", "logout", "terminate", "terminate", "close", "save", "roam")
AFTER_MS = (0, 3, 10, 30, 200)  # from the prelude to the calls
WAYS = (END, END, END_OF_A_LIFE, OPERATORS_END, FORCED_END)
CALLS = (1, 1, 1, 2, 3)
APART_MS = (0, 0, 0, 3, 30)  # the further delay of each call
RIVALS = ("roam", "reconnect", "login", "login", "save")  # what the client does meanwhile
RIVALS_AFTER_MS = (0, 3, 10, 30, 200, 1_000)
RETURNS_AFTER_MS = 1_500  # Without its client's return, most later calls would find no session.
EXPIRES_SOON_MS = 4_500
AROUND_EXPIRY_MS = (-30, 600)  # The sweep comes up to half a second late.
EXPIRIES_MET = 0.3


class EndTraffic:
    """Schedules those calls, with a random generator of its own."""

    def __init__(self, world: World, begin: Begin, known: Sequence[Known]) -> None:
        self._world = world
        self._begin = begin
        self._known = known
        self._rng = Random(f"end traffic:{world.plan.seed}")

    def start(self) -> None:
        """Keep making calls until the faults end."""
        self._world.later(int(self._rng.expovariate(1 / ROUND_MEAN_MS) * MS), self._round)

    def expires(self, slot: int, left_ms: int) -> None:
        """Sometimes end this session just as its TTL runs out."""
        if left_ms <= EXPIRES_SOON_MS and self._rng.random() < EXPIRIES_MET:
            self._end(slot, max(0, left_ms + self._rng.randint(*AROUND_EXPIRY_MS)))

    def _round(self) -> None:
        if self._world.is_ending:
            return
        slot = self._any_slot()
        if prelude := self._rng.choice(PRELUDES):
            self._begin(prelude, slot, self._rng)
        self._end(slot, self._rng.choice(AFTER_MS))
        self._later(self._rng.choice(RIVALS_AFTER_MS), LISTING, slot)
        self._later(RETURNS_AFTER_MS, "reconnect", slot)
        self.start()

    def _any_slot(self) -> int:
        owners = {one.slot: one.session.owner for one in self._known if one.session is not None}
        orphans = [slot for slot, owner in owners.items() if self._world.running(owner) is None]
        living = list(owners)
        return self._rng.choice(self._rng.choice((orphans, living)) or living or range(len(self._known)))

    def _end(self, slot: int, after_ms: int) -> None:
        rng = self._rng
        for _ in range(rng.choice(CALLS)):
            self._later(after_ms + rng.choice(APART_MS), rng.choice(WAYS), slot)
        self._later(after_ms + rng.choice(RIVALS_AFTER_MS), rng.choice(RIVALS), slot)

    def _later(self, after_ms: int, way: str, slot: int) -> None:
        def begin() -> None:
            if not self._world.is_ending:
                self._begin(way, slot, self._rng)

        self._world.later(after_ms * MS, begin)
