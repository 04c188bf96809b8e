"""A gateway's role in the probes: it accepts probes, probes the others, and judges itself by what they report.

Only processes that have a lease and a notice take part. So the result is unknown for a gateway that is down or
starting, and for one whose probers are. A gateway with a full conntrack table withdraws its notice, because it would
drop probes in both directions, and accuse the others too.
"""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from raftstore.config import WireguardTable
from raftstore.config.tables import FLOATING
from raftstore.gateway.checks import Fault
from raftstore.gateway.loops import COMPARE_S
from raftstore.node.gateway_api import GatewayApi, GatewayReport
from raftstore.status import GatewayStatus
from raftstore.system.firewall.model import Packet
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel.data_path import KernelPath
from raftstore.wireguard.kernel.probe_peer import ProbeAdmission
from raftstore.wireguard.kernel.state import has_link
from raftstore.wireguard.probe.attempt import Plan
from raftstore.wireguard.probe.blame import Probe, Survey
from raftstore.wireguard.probe.control import send_control
from raftstore.wireguard.probe.judging import Judge
from raftstore.wireguard.probe.messages import ProbeMessages
from raftstore.wireguard.probe.notice import NAME_LENGTH, Address, Notice, ProbeCheck, Result, of_version, read_notice
from raftstore.wireguard.probe.prober import Prober, ProbeTarget
from raftstore.wireguard.probe.tap import Transit

PROBED_MAX = 4  # With more gateways, each one probes only the next this many, in node id order.
WAVERING_POLL_S = 0.2  # How often the reports are read while a probe of this gateway is about to fail.
WAY_IN = ("handshake", "virtual_ip", "tunnel")  # the steps that any packet from a client proves

_TUNNEL = {4: ProbeCheck.TUNNEL_4, 6: ProbeCheck.TUNNEL_6}
_FORWARDING = {4: ProbeCheck.FORWARDING_4, 6: ProbeCheck.FORWARDING_6}


class Participant(NamedTuple):
    """Another gateway that takes part."""

    name: str  # its process name
    notice: Notice


class ProbeContext(NamedTuple):
    """What the probes can learn about their gateway and request from it. None of these functions blocks."""

    store: GatewayApi
    is_holder: Callable[[], bool]  # whether it holds the virtual IP, and has announced it
    is_gate_open: Callable[[], bool]
    has_own_fault: Callable[[], bool]  # whether a check other than the probes fails
    is_table_full: Callable[[], bool]  # whether its conntrack table is
    hurry_report: Callable[[], None]


class MutualProbes:
    """Runs the probes. Call the methods from the event loop. `do` runs a function in the data path thread.

    `free_addresses` returns the addresses that the probe peer may use, or None while they are unknown.
    """

    def __init__(
        self,
        context: ProbeContext,
        settings: WireguardTable,
        path: KernelPath,
        do: Callable[..., Awaitable[Any]],
        free_addresses: Callable[[], tuple[Address, ...] | None],
    ) -> None:
        self._context = context
        self._store = context.store
        self._node_id = context.store.node.node_id
        self._settings = settings
        self._path = path
        self._do = do
        self._free_addresses = free_addresses
        is_floating = settings.mode == FLOATING
        self._virtual_ip = ip_address(settings.address) if is_floating and settings.address else None
        self._health_host = ip_address(settings.health_address) if is_floating and settings.health_address else None
        self._tunnel_addresses = [ip_address(text) for text in settings.tunnel_addresses]
        # The return path never counts as closed, because setting `health_address` asks for it to work.
        self._judge = Judge(self._node_id, asked=[ProbeCheck.RETURN_PATH])
        self._prober = Prober(settings, self._cluster_time_ns, self._hurry, self._send_control)
        self._has_news = asyncio.Event()
        self._clock_offset_ns = 0
        self._has_opened = False  # whether the gate has been open in this process
        self._prober_addresses: dict[str, tuple[Address, ...]] = {}  # of each prober, even while it is down
        self._admitting: asyncio.Future[Any] | None = None
        self._notice: Notice | None = None
        self._participants: dict[str, Participant] = {}
        self._last_notices: dict[str, Notice] = {}  # of each gateway, even while it is down
        self._doubters: set[str] = set()  # the probers whose last attempt here missed a check
        self.faults: tuple[Fault, ...] = ()  # the failed steps that are this gateway's own fault
        self.disputes: tuple[str, ...] = ()  # warnings about failed steps that either gateway may have caused
        self.is_forwarding_disputed = False  # See `Judge`.
        self.is_anyone_withdrawn = False  # whether another gateway reports a full conntrack table
        self.notice_text = ""  # for the gateway's report
        self.status = GatewayStatus()  # Any thread may read this.
        self.explanation = ""  # an inspection finding that may explain a failure

    async def run(self) -> None:
        """Take part in the probes until canceled."""
        try:
            while True:
                self._has_news.clear()
                self._follow()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(WAVERING_POLL_S if self._doubters else COMPARE_S):
                        await self._has_news.wait()
        finally:
            self._prober.close()
            self.notice_text = ""
            self.faults = ()
            self.disputes = ()
            self.is_forwarding_disputed = False
            self.status = GatewayStatus()

    def _hurry(self) -> None:
        self._has_news.set()

    def _cluster_time_ns(self) -> int:
        """Return the timestamp for initiations. WireGuard rejects one that is older than another prober's."""
        return time.monotonic_ns() + self._clock_offset_ns

    def _follow(self) -> None:
        """Sync everything with the cluster's reports and the results so far. This never blocks."""
        cluster_map = self._store.node.cluster_map()
        members = [] if cluster_map is None else [member.node_id for member in cluster_map.members if member.owns]
        if self._node_id not in members:
            members = [self._node_id]
        own_place = members.index(self._node_id)
        others = members[own_place + 1 :] + members[:own_place]

        self._clock_offset_ns = self._store.leases().cluster_time_ms * 10**6 - time.monotonic_ns()
        self._read_participants()
        self._admit(others[-PROBED_MAX:])
        self._prober.follow(dict(self._plans(others[:PROBED_MAX])))
        self._publish()
        self._judge_self()

    def judge_again(self) -> None:
        """Reevaluate this gateway against the latest reports."""
        self._read_participants()
        self._judge_self()

    def _read_participants(self) -> None:
        has_lease = self._store.node.lease_until_ns > self._store.now_ns()
        reports = self._store.reports_of_others() if has_lease else {}
        self.is_anyone_withdrawn = any(report.is_table_full for report in reports.values())
        notices = ((node_id, report, read_notice(report.probes)) for node_id, report in reports.items())
        self._participants = {
            node_id: Participant(_name_in(report), notice) for node_id, report, notice in notices if notice
        }

    # --- being probed -------------------------------------------------------------------------------------------------
    def _admit(self, probers: Sequence[str]) -> None:
        known = self._prober_addresses | {
            n: (each.notice.outer, *each.notice.inner) for n, each in self._participants.items()
        }
        self._prober_addresses = {node_id: known[node_id] for node_id in probers if node_id in known}
        addresses = self._free_addresses()
        if addresses is None or (self._admitting is not None and not self._admitting.done()):
            return
        wanted = self._admission(addresses) if probers else None
        if wanted != self._path.probe_peer.wanted:
            self._admitting = asyncio.ensure_future(self._apply(wanted))

    def _admission(self, addresses: tuple[Address, ...]) -> ProbeAdmission:
        pinged = {self._tunnel_host(self._path.places.inner, version) for version in (4, 6)} | {self._health_host}
        needs_claim = self._health_host is not None and not self._settings.masquerade and self._context.is_holder()
        return ProbeAdmission(
            addresses,
            pinged=frozenset(host for host in pinged if host is not None),
            probers=frozenset(address for of_one in self._prober_addresses.values() for address in of_one),
            claimed=addresses if needs_claim else (),
        )

    async def _apply(self, wanted: ProbeAdmission | None) -> None:
        with contextlib.suppress(CommandError):  # The next comparison with the kernel retries, and reports it.
            await self._do(self._path.admit_probes, wanted)
            self._hurry()

    def _send_control(self, transit: Transit) -> None:
        """Send a control only for what the probe filter accepts, or a late admission would look like a fault."""
        admitted = self._path.probe_peer.admitted
        if admitted is None or transit.source not in admitted.addresses or transit.destination not in admitted.probers:
            return
        if source := of_version(self._path.places.inner, transit.destination.version):
            send_control(transit.token, source, transit.destination, self._settings.port)

    def _tunnel_host(self, inner: Sequence[Address], version: int) -> Address | None:
        """Return the address at which a gateway is pinged through its tunnel."""
        return of_version((*self._tunnel_addresses, *inner), version)

    def _publish(self) -> None:
        """Update the notice that tells other gateways how to probe this one.

        While the peer is being recreated, the notice keeps the previous addresses, so that it changes only once.
        """
        self._has_opened |= self._context.is_gate_open()
        places = self._path.places
        peer = self._path.probe_peer
        can_take_part = self._has_opened and not self._context.is_table_full()
        if places.outer is None or not can_take_part or (peer.admitted is None and self._notice is None):
            self._notice = None
        else:
            is_changing = peer.admitted is None and peer.wanted is not None
            addresses = self._notice.probe_addresses if is_changing and self._notice else peer.addresses
            self._notice = Notice(
                places.outer,
                places.inner,
                addresses,
                is_holder=self._context.is_holder(),
                results=self._prober.results(self._judge.has_worked),
                controlled=self._prober.controlled(),
                faults=self._judge.settled_faults,
                has_other_fault=self._context.has_own_fault(),
            )
        text = "" if self._notice is None else self._notice.encode()
        if text != self.notice_text:
            self.notice_text = text
            self._context.hurry_report()

    # --- probing ------------------------------------------------------------------------------------------------------
    def _plans(self, node_ids: Sequence[str]) -> Iterator[tuple[ProbeTarget, Plan]]:
        """Plan nothing without a link, because this gateway would blame the others for its own fault."""
        source = None if self._notice is None else self._notice.outer
        if source is None or not (has_link(self._settings.outer) and has_link(self._settings.inner)):
            return
        for node_id in node_ids:
            if (participant := self._participants.get(node_id)) is None:
                continue
            plans = [
                Plan(
                    ProbeCheck.HANDSHAKE,
                    source,
                    participant.notice.outer,
                    dict(self._probe_packets(node_id, participant.notice)),
                )
            ]
            if self._virtual_ip is not None and participant.notice.is_holder and not self._path.places.has_virtual_ip:
                plans.append(Plan(ProbeCheck.VIRTUAL_IP, source, self._virtual_ip, {}))
            for plan in plans:
                if plan.target.version == source.version:
                    yield ProbeTarget(node_id, participant.name, plan.handshake, self._path.probe_peer.keys), plan

    def _probe_packets(self, node_id: str, notice: Notice) -> Iterator[tuple[ProbeCheck, tuple[Address, Address]]]:
        for own in notice.probe_addresses:
            if (host := self._tunnel_host(notice.inner, own.version)) is not None:
                yield _TUNNEL[own.version], (own, host)
            if host := of_version(self._path.places.inner, own.version):
                yield _FORWARDING[own.version], (own, host)
            if notice.is_holder and self._health_host is not None and self._health_host.version == own.version:
                yield ProbeCheck.RETURN_PATH, (own, self._health_host)

    # --- being judged -------------------------------------------------------------------------------------------------
    def _judge_self(self) -> None:
        participants = dict(self._participants)
        if self._notice is not None:
            participants[self._node_id] = Participant(_name_in(self._store.report.published()), self._notice)
        notices = {node_id: participant.notice for node_id, participant in participants.items()}
        self._last_notices |= notices
        survey = Survey.of(notices, {node_id: participant.name for node_id, participant in participants.items()})
        self._probe_back(survey)
        self._judge.judge(survey, time.monotonic())

        self.faults = tuple(
            Fault(self._messages(probe.target).fault(probe), is_way_in=probe.check.step in WAY_IN)
            for probe in self._judge.faults
        )
        first_of_each: dict[tuple[str, str], Probe] = {}  # Each step builds on those before it.
        for probe in self._judge.disputes:
            first_of_each.setdefault((probe.prober, probe.target), probe)
        self.disputes = tuple(self._messages(probe.target).dispute(probe) for probe in first_of_each.values())
        self.is_forwarding_disputed = self._judge.is_forwarding_disputed
        self.status = {"probed": self._judge.steps()}

    def _probe_back(self, survey: Survey) -> None:
        """Probe a gateway as soon as its probes of this one start failing, so its own fault shows before it accuses."""
        wavering = (probe for probe, result in survey.results.items() if result is Result.WAVERS)
        doubters = {probe.prober for probe in wavering if probe.target == self._node_id}
        for node_id in doubters - self._doubters:
            self._prober.hurry(node_id)
        self._doubters = doubters

    def _messages(self, target: str) -> ProbeMessages:
        notice = self._last_notices[target]
        pinged = (*self._tunnel_addresses, *notice.inner)
        explanation = self.explanation if target == self._node_id else ""
        return ProbeMessages(
            self._settings, notice.outer, pinged, notice.probe_addresses, notice.is_holder, explanation
        )

    def passed_packets(self) -> list[Packet]:
        """Return the kinds of packets that this machine's firewall let through in the last attempts."""
        return list(self._passed_packets())

    def _passed_packets(self) -> Iterator[Packet]:
        settings = self._settings
        passed = set(filter(self._judge.has_just_passed, ProbeCheck))
        for notice in (participant.notice for participant in self._participants.values()):
            for check, host in (
                (ProbeCheck.HANDSHAKE, self._path.places.outer),
                (ProbeCheck.VIRTUAL_IP, self._virtual_ip),
            ):
                if check in passed and host is not None and host.version == notice.outer.version:
                    ends = ip_network(notice.outer), ip_network(host)
                    yield Packet("input", settings.outer, "", *ends, "udp", "new", settings.port)
            for own in self._path.probe_peer.addresses:
                if _FORWARDING[own.version] in passed and (host := of_version(notice.inner, own.version)):
                    ends = ip_network(own), ip_network(host)
                    yield Packet("forward", settings.device, settings.inner, *ends, "udp", "new", settings.port)


def _name_in(report: GatewayReport) -> str:
    return report.run[-NAME_LENGTH:]
