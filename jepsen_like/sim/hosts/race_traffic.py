"""Reconnects that race at different nodes. `checkers/races.py` judges them.

Each round picks a session, preferably one whose owner is down, and sends reconnects for it to two or three nodes. These
may include the owner. Just before or meanwhile, the session may be saved, closed or moved. Some rounds have a single
reconnect, which must not mistake that for a rival.

A round starts about once a second. Its reconnects have counters, tokens or both.
"""

from collections.abc import Callable
from random import Random

from jepsen_like.sim.callers.load import SimLoad
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.hosts.value_traffic import Begin
from jepsen_like.sim.machine.virtual_time import MS

ROUND_MEAN_MS = 900  # between two rounds
RACERS = (1, 2, 2, 2, 3)
APART_MS = (0, 0, 0, 1, 3, 10, 30)  # the delay of each call of a round
SIDE_SHOWS = (None, None, None, "save", "close", "migrate")
TOKEN_SHARES = (0.0, 0.0, 1.0, 1.0, 0.5)  # A round has counters, tokens, or both.

Race = Callable[[Process, int, bool, Random], None]  # gets the node, the client's slot, and whether it has a token


class RaceTraffic:
    """Schedules those calls, with a random generator of its own."""

    def __init__(self, load: SimLoad, begin: Begin, race: Race) -> None:
        self._load = load
        self._world = load.world
        self._begin = begin
        self._race = race
        self._rng = Random(f"race traffic:{load.plan.seed}")

    def start(self) -> None:
        """Keep starting races until the faults end."""
        self._world.later(int(self._rng.expovariate(1 / ROUND_MEAN_MS) * MS), self._round)

    def _round(self) -> None:
        world, rng = self._world, self._rng
        if world.is_ending:
            return
        slot, serving = rng.choice(self._orphaned_slots() or range(world.plan.keys)), world.serving()
        token_share = rng.choice(TOKEN_SHARES)
        for process in rng.sample(serving, min(len(serving), rng.choice(RACERS))):
            has_token = rng.random() < token_share
            world.later(rng.choice(APART_MS) * MS, self._race, process, slot, has_token, Random(rng.getrandbits(40)))
        if way := rng.choice(SIDE_SHOWS):
            world.later(rng.choice(APART_MS) * MS, self._begin, way, slot, rng)
        self.start()

    def _orphaned_slots(self) -> list[int]:
        sessions = ((known.slot, known.session) for known in self._load.known)
        return [slot for slot, session in sessions if session and self._world.running(session.owner) is None]
