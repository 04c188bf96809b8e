"""Checks that the inner network is reachable, by pinging the host in `health_address`."""

import asyncio
import logging
from collections.abc import Callable
from functools import partial

from raftstore.gateway.checks import HealthCheck
from raftstore.system.programs import run

PINGS = "pings"  # their name in the log
PING_EVERY_S = 1.0
PINGS_WHILE_UNSURE = 3  # sent concurrently, so that packet loss alone rarely fails the check

log = logging.getLogger("raftstore.gateway")


class HealthAddress:
    """Pings one host. Use it from the event loop. While `is_table_full`, a lost ping starts no fault."""

    def __init__(self, address: str, is_table_full: Callable[[], bool]) -> None:
        self._address = address
        self._is_table_full = is_table_full
        self.check = HealthCheck(fall=3)

    async def ping(self) -> None:
        """Update `check`. This takes up to three seconds."""
        await self.check.run(self._attempt, PING_EVERY_S)

    async def _attempt(self) -> str | None:
        """Ping the address, and return the problem or None.

        Each ping is a separate command, because `ping` exits on the first ICMP error.
        """
        ping = partial(run, "ping", "-q", "-c", "1", "-W", "1", self._address)
        count = PINGS_WHILE_UNSURE if self.check.failures else 1
        results = await asyncio.gather(*(asyncio.to_thread(ping) for _ in range(count)), return_exceptions=True)
        errors = [result for result in results if isinstance(result, BaseException)]
        if len(errors) < count or (self.check.fault is None and self._is_table_full()):
            return None
        if not self.check.failures:  # The cause may also be local, such as a missing `ping`.
            log.info("a ping to %s failed: %s", self._address, errors[0])
        return f"{self._address} does not answer"
