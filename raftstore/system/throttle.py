"""Spreads the starts of concurrent work over the iterations of an event loop.

All tasks that are ready run in one iteration, and heartbeats wait behind them. A limit on concurrency would shorten
that iteration too, but between distant sites it would also limit the work per round trip. A throttle limits only how
many begin together, and so leaves as many in flight.

Work for many sessions therefore has two limits: how many are in flight, and how many begin in one iteration. Do not
shorten an iteration by lowering the first. These bound the second:

| work | bound |
|---|---|
| drains, takeovers and stops (`for_each`), and arrivals and releases (`Backlog`) | a `Throttle` |
| renewals | no throttle, because they have a deadline |
| a timer for each session | `SessionTimers`. Do not give each session a timer of the loop. |
| a pass over all handles | `run_in_slices` or `in_slices` |
| the calls of hosts, and the hand-overs from each owner | separate `Slots`, because an owner serves all nodes |
| garbage collection in `raftstore run` | the schedule in raftstore/service/collector.py |

Two things cannot be divided: a log entry, which may end or move hundreds of sessions, and a full garbage collection.
"""

import asyncio
from collections import deque

THROTTLE_STARTS_MAX = 64  # How many tasks a throttle lets pass before the event loop does its other work.


class Throttle:
    """Lets tasks pass in order. Only one event loop uses it, and its user bounds the number of tasks."""

    def __init__(self) -> None:
        self._passed = 0  # since the loop last had an iteration for its other work
        self._line: deque[asyncio.Future[None]] = deque()

    async def wait(self) -> None:
        """Return when the caller may begin its next piece of work. That is usually at once."""
        if self._passed < THROTTLE_STARTS_MAX:
            self._passed += 1
            return
        loop = asyncio.get_running_loop()
        if not self._line:
            loop.call_soon(self._admit)
        admitted: asyncio.Future[None] = loop.create_future()
        self._line.append(admitted)
        await admitted

    def _admit(self) -> None:
        self._passed = 0
        while self._line and self._passed < THROTTLE_STARTS_MAX:
            admitted = self._line.popleft()
            if not admitted.cancelled():
                admitted.set_result(None)
                self._passed += 1
        if self._line:
            asyncio.get_running_loop().call_soon(self._admit)
