"""Repeats the probe attempts against each address of the other gateways, and keeps their results."""

import asyncio
import contextlib
import logging
import random
from base64 import b64decode
from collections.abc import Callable, Collection, Mapping
from ipaddress import ip_address
from typing import NamedTuple

from raftstore.config import WireguardTable
from raftstore.wireguard.clients.keys import ProbeKeys
from raftstore.wireguard.probe.attempt import Attempt, Plan
from raftstore.wireguard.probe.notice import ProbeCheck, Result, Results
from raftstore.wireguard.probe.protocol import Initiator
from raftstore.wireguard.probe.streaks import Streaks
from raftstore.wireguard.probe.tap import Tap, Transit

PROBE_EVERY_S = 4.0  # Each attempt costs both sides about 5 ms of CPU time.
JITTER_S = 0.2  # Probers share one peer, so simultaneous attempts break each other and must drift apart.

log = logging.getLogger("raftstore.gateway")


class ProbeTarget(NamedTuple):
    """One address of one process."""

    node_id: str
    name: str  # the process name
    handshake: ProbeCheck  # which address
    keys: ProbeKeys


class Prober:
    """Probes other gateways. Call the methods from the event loop. `on_change` is called when a result changes.

    `on_transit` gets the datagrams of other probers, because the same tap sees them.
    """

    def __init__(
        self,
        settings: WireguardTable,
        now_ns: Callable[[], int],
        on_change: Callable[[], object],
        on_transit: Callable[[Transit], object],
    ) -> None:
        self._settings = settings
        self._now_ns = now_ns
        self._on_change = on_change
        self._on_transit = on_transit
        self._plans: Mapping[ProbeTarget, Plan] = {}
        self._streaks: dict[ProbeTarget, Streaks] = {}
        self._tasks: dict[ProbeTarget, asyncio.Task[None]] = {}
        self._is_due: dict[ProbeTarget, asyncio.Event] = {}
        self._tap: Tap | None = None

    def follow(self, plans: Mapping[ProbeTarget, Plan]) -> None:
        """Probe these targets from now on, and forget all others. Raises OSError if the tap cannot be opened."""
        self._plans = plans
        for target in self._tasks.keys() - plans.keys():
            self._forget(target).cancel()
        if plans:
            self._tap = tap = self._tap or Tap(self._settings.port, self._settings.device, self._on_transit)
            # A recent `wireguard-go` lets the routes choose a response's source, and ours choose the virtual IP.
            virtual_ips = [ip_address(self._settings.address)] if self._settings.address else []
            tap.expect([*virtual_ips, *(plan.target for plan in plans.values())])
            for target in plans.keys() - self._tasks.keys():
                self._streaks[target] = Streaks(target.handshake)
                self._is_due[target] = asyncio.Event()
                self._tasks[target] = asyncio.create_task(self._repeat(target, tap))
        for target in [target for target, task in self._tasks.items() if task.done()]:
            self._forget(target).result()  # The caller logs the error, and its next call starts over.

    def _forget(self, target: ProbeTarget) -> asyncio.Task[None]:
        del self._streaks[target]
        del self._is_due[target]
        return self._tasks.pop(target)

    async def _repeat(self, target: ProbeTarget, tap: Tap) -> None:
        initiator = Initiator(b64decode(target.keys.private_key(target.node_id)), b64decode(target.keys.gateway_key))
        is_due = self._is_due[target]
        while True:
            await asyncio.sleep(random.uniform(0, JITTER_S))
            is_due.clear()
            previous = self.results(()), self.controlled()
            await self._attempt(target, initiator, tap)
            if previous != (self.results(()), self.controlled()):
                self._on_change()
            if not self._streaks[target].is_unsure:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(PROBE_EVERY_S - JITTER_S):
                        await is_due.wait()

    async def _attempt(self, target: ProbeTarget, initiator: Initiator, tap: Tap) -> None:
        plan = self._plans[target]
        attempt = Attempt(plan, self._settings.port, initiator, self._now_ns)
        try:
            outcome = await attempt.run(self._settings.outer, tap)
        except OSError as problem:
            log.debug("%s cannot be probed from here: %s", target.node_id, problem)
            self._streaks[target] = Streaks(target.handshake)
        else:
            self._streaks[target].note(plan.probe_packets, outcome)

    def hurry(self, node_id: str) -> None:
        """Probe this gateway again without waiting for the interval."""
        for target, is_due in self._is_due.items():
            if target.node_id == node_id:
                is_due.set()

    def controlled(self) -> dict[str, frozenset[ProbeCheck]]:
        """Return the checks that fail although their control datagram arrives, by process name."""
        return {target.name: streaks.controlled for target, streaks in self._streaks.items() if streaks.controlled}

    def results(self, has_worked: Collection[ProbeCheck]) -> dict[str, Results]:
        """Return the known results, by process name."""
        found: dict[str, dict[ProbeCheck, Result]] = {}
        for target, streaks in self._streaks.items():
            found.setdefault(target.name, {}).update(streaks.results(has_worked))
        return {name: results for name, results in found.items() if results}

    def close(self) -> None:
        """Stop probing."""
        self.follow({})
        if self._tap is not None:
            self._tap.close()
            self._tap = None
