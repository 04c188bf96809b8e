"""Tells the network again and again that the virtual IP is here. `floating.py` decides when that begins and ends."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from itertools import chain, repeat
from typing import NamedTuple

from raftstore.gateway.loops import GUARD_S
from raftstore.status import AddressState, AddressStatus
from raftstore.system.clock import SystemClock

NEW_ROUND_NS = 60 * 10**9  # for how long the last gateway tries, before the others are asked again
RETRY_PAUSES_S = (1.0, 2.0, 5.0)  # after failures in a row. The last one is repeated.
FIRST_PAUSES_S = (5.0, 10.0, 15.0)  # at most, before the first repetitions

log = logging.getLogger("raftstore.gateway")

# Gets the epoch, and returns when packets for the virtual IP come to this machine. If it is cancelled, it must end all
# that it has begun, as far as it can.
Announce = Callable[[int], Awaitable[None]]


class AnnounceSchedule(NamedTuple):
    """How long an announcement may take before it is cancelled and has failed, and how often it is repeated."""

    timeout_s: float = 30.0
    every_s: float = 30.0  # With 0 it is not repeated.

    def pauses_s(self) -> Iterable[float]:
        """Return the pause before each repetition."""
        first = (min(pause_s, self.every_s) for pause_s in FIRST_PAUSES_S)
        return chain(first, repeat(self.every_s)) if self.every_s else ()


USUAL_SCHEDULE = AnnounceSchedule()


class Announcement:
    """The announcements of one gateway under one epoch. They begin at once, and go on until `cancel`.

    An attempt begins only while `is_held` is true. After a pause of the process, it may be due before `cancel` does.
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
        self.succeeded_ns = 0  # when it first succeeded, or took over a success from before an outage
        self.announced_at: int | None = None  # the Unix time of the last success
        self.failures = 0  # in a row
        self.problem: str | None = None  # why the last attempt has failed
        self._node_id = node_id
        self._announce = announce
        self._schedule = schedule
        self._is_held = is_held
        self._on_success = on_success
        self._task = asyncio.get_running_loop().create_task(self._run())

    @property
    def has_succeeded(self) -> bool:
        """Whether the network has been told at least once."""
        return self.announced_at is not None

    def is_round_over(self) -> bool:
        """Return whether the gateways that have failed to announce the address may be asked again."""
        return SystemClock.now_ns() > self.begun_ns + NEW_ROUND_NS

    def continue_from(self, previous: Announcement) -> None:
        """Count a success from before an outage, if nobody else has held the address since."""
        if previous.epoch == self.epoch and previous.has_succeeded:
            self.announced_at = previous.announced_at
            self.succeeded_ns = self.begun_ns
            self._on_success()

    def cancel(self) -> None:
        """Announce no more, and break off an attempt that is under way."""
        self._task.cancel()

    def status(self) -> AddressStatus:
        """Return how far this has come."""
        problem = self.problem
        announced_at = self.announced_at
        if announced_at is not None:
            return AddressStatus(state="announced", epoch=self.epoch, announced_at=announced_at, problem=problem)
        state: AddressState = "announcing" if problem is None else "failed"
        return AddressStatus(state=state, epoch=self.epoch, announced_at=None, problem=problem)

    async def _run(self) -> None:
        for pause_s in chain(RETRY_PAUSES_S, repeat(RETRY_PAUSES_S[-1])):
            if await self._try():
                break
            await asyncio.sleep(pause_s)
        log.info("%s holds the virtual IP, and has announced it (epoch %d)", self._node_id, self.epoch)
        self._on_success()
        for pause_s in self._schedule.pauses_s():
            await asyncio.sleep(pause_s)
            await self._try()

    async def _try(self) -> bool:
        while not self._is_held():  # noqa: ASYNC110 - `cancel` comes as soon, unless the lease is back
            await asyncio.sleep(GUARD_S)
        timeout_s = self._schedule.timeout_s
        deadline = asyncio.timeout(timeout_s)
        try:
            async with deadline:
                await self._announce(self.epoch)
        except Exception as found:  # Whatever it is, the address may be elsewhere.
            problem = f"it did not end within {timeout_s:g} s" if deadline.expired() else str(found) or repr(found)
            if problem != self.problem:
                log.warning("%s cannot announce the virtual IP: %s", self._node_id, problem)
            self.problem = problem
            self.failures += 1
            return False
        self.problem = None
        self.failures = 0
        self.announced_at = int(time.time())
        self.succeeded_ns = self.succeeded_ns or SystemClock.now_ns()
        return True
