"""Repeatedly announces to the network that the virtual IP is here. `floating.py` decides when to start and stop."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from itertools import chain, repeat
from typing import NamedTuple

from raftstore.gateway.loops import GUARD_S
from raftstore.status import AddressState
from raftstore.system.clock import SystemClock

NEW_ROUND_NS = 60 * 10**9  # how long the last gateway keeps trying before the others are tried again
RETRY_PAUSES_S = (1.0, 2.0, 5.0)  # after the first failures. Later pauses double.
RETRY_PAUSE_MAX_S = 120.0
FIRST_PAUSES_S = (5.0, 10.0, 15.0)  # upper bounds on the delays before the first repeats

log = logging.getLogger("raftstore.gateway")

# Takes the epoch, and returns once packets for the virtual IP reach this machine. If cancelled, it must stop whatever
# it has started, as far as it can.
Announce = Callable[[int], Awaitable[None]]


class AnnounceSchedule(NamedTuple):
    """The timeout of an announcement, and how often it is repeated."""

    timeout_s: float = 30.0
    every_s: float = 30.0  # 0 disables repeats. Nothing then corrects a request that takes effect late.
    lag_s: float = 0.0  # how long after a success packets may still go elsewhere

    def retry_pauses_s(self) -> Iterator[float]:
        """Yield the pause after each failure. `every_s` is what the API's rate limit allows, so they grow to that."""
        yield from RETRY_PAUSES_S
        pause_s = RETRY_PAUSES_S[-1]
        longest_s = min(max(self.every_s or RETRY_PAUSE_MAX_S, pause_s), RETRY_PAUSE_MAX_S)
        while True:
            pause_s = min(2 * pause_s, longest_s)
            yield pause_s

    def pauses_s(self) -> Iterable[float]:
        """Return the pause before each repetition."""
        first = (min(pause_s, self.every_s) for pause_s in FIRST_PAUSES_S)
        return chain(first, repeat(self.every_s)) if self.every_s else ()


USUAL_SCHEDULE = AnnounceSchedule()


class Announcement:
    """The announcements of one gateway under one epoch. They start immediately and continue until `cancel`.

    An attempt starts only while `is_held` is true, because after a process pause it may come due before `cancel` is
    called.
    """

    def __init__(
        self,
        node_id: str,
        epoch: int,
        announce: Announce,
        schedule: AnnounceSchedule,
        is_held: Callable[[], bool],
        on_success: Callable[[], None],
    ) -> None:
        self.epoch = epoch
        self.begun_ns = SystemClock.now_ns()
        self.succeeded_ns = 0  # when it first succeeded, or inherited a success from before an outage
        self.announced_at: int | None = None  # the Unix time of the last success
        self.failures = 0  # consecutive
        self.has_timed_out = False  # whether one of those attempts did not finish
        self.problem: str | None = None  # why the last attempt failed
        self._node_id = node_id
        self._announce = announce
        self._schedule = schedule
        self._is_held = is_held
        self._on_success = on_success
        self._task = asyncio.get_running_loop().create_task(self._run())

    @property
    def has_succeeded(self) -> bool:
        """Whether at least one announcement has succeeded."""
        return self.announced_at is not None

    def is_round_over(self) -> bool:
        """Return whether the gateways that failed to announce the address may be tried again."""
        return SystemClock.now_ns() > self.begun_ns + NEW_ROUND_NS

    def continue_from(self, previous: Announcement) -> None:
        """Count a success from before an outage, if no other gateway has held the address since."""
        if previous.epoch == self.epoch and previous.has_succeeded:
            self.announced_at = previous.announced_at
            self.succeeded_ns = self.begun_ns
            self._on_success()

    def cancel(self) -> None:
        """Stop announcing, and abort any attempt in progress."""
        self._task.cancel()

    @property
    def state(self) -> AddressState:
        """How far the announcement has come."""
        if self.announced_at is not None:
            return "announced"
        return "announcing" if self.problem is None else "failed"

    async def _run(self) -> None:
        for pause_s in self._schedule.retry_pauses_s():
            if await self._try():
                break
            await asyncio.sleep(pause_s)
        log.info("%s holds the virtual IP, and has announced it (epoch %d)", self._node_id, self.epoch)
        self._on_success()
        for pause_s in self._schedule.pauses_s():
            await asyncio.sleep(pause_s)
            await self._try()

    async def _try(self) -> bool:
        while not self._is_held():  # noqa: ASYNC110 - `cancel` follows shortly, unless the lease returns
            await asyncio.sleep(GUARD_S)
        timeout_s = self._schedule.timeout_s
        deadline = asyncio.timeout(timeout_s)
        try:
            async with deadline:
                await self._announce(self.epoch)
        except Exception as found:  # Whatever the error, the address may be elsewhere.
            problem = f"it did not finish within {timeout_s:g} s" if deadline.expired() else str(found) or repr(found)
            if problem != self.problem:
                log.warning("%s cannot announce the virtual IP: %s", self._node_id, problem)
            self.problem = problem
            self.failures += 1
            self.has_timed_out |= deadline.expired()
            return False
        self.problem = None
        self.failures = 0
        self.has_timed_out = False
        self.announced_at = int(time.time())
        self.succeeded_ns = self.succeeded_ns or SystemClock.now_ns()
        return True
