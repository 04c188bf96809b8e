"""The types shared by all of a gateway's health checks, and the faults that they find."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from raftstore.gateway.loops import Work
from raftstore.node.gateway_api import Fitness


class Fault(NamedTuple):
    """A problem with this gateway itself. Only such faults lower its rank."""

    why: str
    rank: Fitness = Fitness.DOUBTFUL
    is_way_in: bool = False  # whether it is a failed probe of the inbound path, from clients into the tunnel


class Check(NamedTuple):
    """One entry in a gateway's list of checks. Starting it, repeating it on demand and reporting it follow from this.

    `faults` must not block, so it returns what `run` has found. A check without `run` looks when it is asked.
    """

    name: str  # appears in the log and in the status if `run` fails
    faults: Callable[[], Iterable[Fault | None]]
    run: Work | None = None
    every_s: float = 0.0
    rerun: Callable[[Work], Awaitable[None]] | None = None  # in place of one more `run`. It gets the engine's poll.


class HealthCheck:
    """Debounces individual attempts, so that one lost packet or a firewall reload does not move clients.

    The check fails after `fall` consecutive failed attempts, and passes again after `rise` consecutive successes.
    """

    def __init__(self, *, fall: int, rise: int = 1, rank: Fitness = Fitness.DOUBTFUL) -> None:
        self._fall = fall
        self._rise = rise
        self._rank = rank
        self.failures = 0  # consecutive
        self._successes = 0  # consecutive
        self.fault: Fault | None = None  # set while the check is failing. Any thread may read it.

    @property
    def is_unsure(self) -> bool:
        """Whether the last attempt has failed, but the check has not failed yet."""
        return self.failures > 0 and self.fault is None

    def note(self, problem: str | None) -> None:
        """Record an attempt: why it failed, or None if it succeeded."""
        if problem is None:
            self.failures = 0
            self._successes += 1
            if self._successes >= self._rise:
                self.fault = None
        else:
            self._successes = 0
            self.failures += 1
            if self.failures >= self._fall or self.fault is not None:
                self.fault = Fault(problem, self._rank)

    async def run(self, attempt: Callable[[], Awaitable[str | None]], interval_s: float) -> None:
        """Make an attempt, and repeat it at this interval until the check has either passed or failed."""
        loop = asyncio.get_running_loop()
        while True:
            next_s = loop.time() + interval_s
            self.note(await attempt())
            if not self.is_unsure:
                return
            await asyncio.sleep(next_s - loop.time())
