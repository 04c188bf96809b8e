"""Reads a running gateway's firewall, which it cannot restore, and cross-checks it against packets that got through."""

import asyncio
from collections.abc import Callable, Collection

from raftstore.config import WireguardTable
from raftstore.gateway.checks import HealthCheck
from raftstore.node.gateway_api import Fitness
from raftstore.system.firewall.iptables import has_legacy_tables
from raftstore.system.firewall.listing import LISTED_CHARS_PER_S, list_firewall
from raftstore.system.firewall.model import Packet
from raftstore.wireguard.kernel import inspection
from raftstore.wireguard.kernel.changes import PAUSE_S, ROUTING, CheckSchedule, KernelChanges
from raftstore.wireguard.kernel.findings import Finding, Impact
from raftstore.wireguard.kernel.firewall import firewall_findings
from raftstore.wireguard.kernel.notifications import Subject

CONFIRM_AFTER_S = 1.0  # A firewall may briefly drop everything while it is being loaded.
# A probe may have passed just before a rule was added. After this many more reads, a later probe has hit the rule.
REFUTING_READS = 7


class FirewallWatch:
    """Watches the firewall from the event loop. `passed` returns the kinds of probe packets that just got through."""

    def __init__(
        self, settings: WireguardTable, passed: Callable[[], Collection[Packet]], changes: KernelChanges
    ) -> None:
        self._settings = settings
        self._passed = passed
        self.schedule = CheckSchedule(changes, (Subject.FIREWALL, *ROUTING))  # Routes determine the output interfaces.
        self._refuted: set[Finding] = set()
        self.findings: list[Finding] = []  # excluding those that packets have refuted
        self.check = HealthCheck(fall=2, rank=Fitness.UNABLE)
        self.may_track_connections = False  # whether a rule may need conntrack

    @property
    def relies_on_probes(self) -> bool:
        """Whether an alarm would return if no probe refuted it."""
        return bool(self._refuted)

    def is_due(self) -> bool:
        """Return whether an inspection may find something new. Each probe may refute an alarm, or stop doing so."""
        if self._refuted or _alarms(self.findings) or has_legacy_tables():
            self.schedule.repeat()
        return self.schedule.is_due()

    async def inspect(self) -> None:
        """Return once `findings` and `check` reflect every problem that existed at the time of the call."""
        with self.schedule.checking():
            await self.check.run(self._inspect, CONFIRM_AFTER_S)

    async def _inspect(self) -> str | None:
        findings, refuted = await self._read_rules()
        for _ in range(REFUTING_READS):
            if refuted <= self._refuted:
                break
            await asyncio.sleep(CONFIRM_AFTER_S)
            findings, refuted = await self._read_rules()
        self.findings = findings
        self._refuted = refuted
        return next((str(finding) for finding in findings if finding.severity is Impact.UNHEALTHY), None)

    async def _read_rules(self) -> tuple[list[Finding], set[Finding]]:
        listing = await asyncio.to_thread(list_firewall)
        self.schedule.pause_s = max(PAUSE_S, listing.size / LISTED_CHARS_PER_S)
        self.may_track_connections = await asyncio.to_thread(listing.may_track_connections)
        exits = await asyncio.to_thread(inspection.exits, self._settings)
        read = await asyncio.to_thread(firewall_findings, listing, self._settings, exits)
        alarms = _alarms(read)
        if not alarms or not (passed := self._passed()):
            return read, set()
        findings = await asyncio.to_thread(firewall_findings, listing, self._settings, exits, passed)
        return findings, alarms.difference(findings)


def _alarms(findings: Collection[Finding]) -> set[Finding]:
    return {finding for finding in findings if finding.severity is not Impact.NOTE}
