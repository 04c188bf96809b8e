"""Checks whether a gateway could send to the latest endpoints of the cluster's clients.

Every gateway runs the check, no matter which one serves the clients. A standby therefore shows the fault before a
failover, and a fault on all gateways moves no clients. The check fails only if most endpoints are unreachable, so one
client's problem does not affect the others.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from ipaddress import ip_address

from raftstore.config import Address, WireguardTable
from raftstore.errors import Unavailable
from raftstore.gateway.checks import HealthCheck
from raftstore.protocol.gateway_names import ASLEEP, DIALLED, NOWHERE
from raftstore.types import Session
from raftstore.wireguard.kernel import next_hops
from raftstore.wireguard.kernel import state as kernel
from raftstore.wireguard.kernel.device import usable_endpoint

EGRESS = "the check of the routes to its clients"  # its name in the log
EGRESS_EVERY_S = 3.0  # between two checks
CONFIRM_AFTER_S = 1.0  # A route may be missing briefly, and a backup router takes over within 4 s.
SAMPLE_MAX = 16  # The routes to this many clients are checked, as a sample.
SEARCHED_MAX = 200  # how many more clients each check scans for ones that are awake


class EgressCheck:
    """Keeps a sample of the clients that are awake. Use it from the event loop."""

    def __init__(
        self,
        settings: WireguardTable,
        clients: Callable[[], Collection[str]],
        get: Callable[[str], Awaitable[Session | None]],
    ) -> None:
        self._settings = settings
        self._clients = clients
        self._get = get
        self._sample: dict[str, kernel.Address] = {}  # by session
        self._unsearched: list[str] = []
        self.check = HealthCheck(fall=2)

    async def poll(self) -> None:
        """Update `check`."""
        with contextlib.suppress(Unavailable):  # A node that is still catching up does not know any clients yet.
            await self._refresh_sample()
        await self.check.run(self._find_problem, CONFIRM_AFTER_S)

    async def _refresh_sample(self) -> None:
        """Unreachable clients end up looking asleep, so keep them in the sample while the check is failing."""
        clients = self._clients()
        self._unsearched = self._unsearched or list(clients)
        searched, self._unsearched = self._unsearched[:SEARCHED_MAX], self._unsearched[SEARCHED_MAX:]
        sample: dict[str, kernel.Address] = {}
        for session_id in dict.fromkeys((*self._sample, *searched)):
            if session_id in clients and len(sample) < SAMPLE_MAX:
                kept = None if self.check.fault is None else self._sample.get(session_id)
                if (host := _host_if_awake(await self._get(session_id)) or kept) is not None:
                    sample[session_id] = host
        self._sample = sample

    async def _find_problem(self) -> str | None:
        hosts = dict.fromkeys(self._sample.values())
        found = await asyncio.to_thread(next_hops.unreachable, self._settings, hosts) if hosts else {}
        return f"it cannot send to the clients: {next(iter(found.values()))}" if 2 * len(found) > len(hosts) else None


def _host_if_awake(session: Session | None) -> kernel.Address | None:
    binding = (session and session.binding) or NOWHERE
    if binding.transport_id == ASLEEP or binding.proto == DIALLED or not (endpoint := usable_endpoint(binding.remote)):
        return None
    return ip_address(Address.parse(endpoint).host)
