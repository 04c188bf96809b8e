"""The WireGuard side of each mode: who answers for the virtual IP, and what the mode's rules need from the machine.

The rules themselves are independent of the VPN. They are in `raftstore/gateway/modes/mode.py` and the files that it
names.
"""

import asyncio
import socket
from collections.abc import Callable
from concurrent.futures import Executor
from typing import ClassVar

from raftstore.config import Address, WireguardTable
from raftstore.config.tables import BALANCED, FLOATING
from raftstore.errors import InvalidArgument
from raftstore.gateway.checks import Fault
from raftstore.gateway.modes.announcement import USUAL_SCHEDULE, AnnounceSchedule
from raftstore.gateway.modes.balanced import Balanced, Heard
from raftstore.gateway.modes.floating import Floating
from raftstore.gateway.modes.mode import Mode, ModeContext
from raftstore.node.gateway_api import Fitness
from raftstore.system.programs import CommandError
from raftstore.wireguard.kernel.data_path import KernelPath, OuterAddress
from raftstore.wireguard.kernel.device import Batches
from raftstore.wireguard.kernel.findings import Finding
from raftstore.wireguard.kernel.virtual_ip import FloatingIp, SharedIp, VirtualIp
from raftstore.wireguard.modes.announce import AnnounceCheck, run_announce_program
from raftstore.wireguard.modes.balanced_path import BalancedPath
from raftstore.wireguard.modes.floating_path import FloatingPath

ANNOUNCE_AGAIN_AFTER_S = (0.25, 0.75, 1.75)  # when the gratuitous ARP for the virtual IP is repeated
ANNOUNCE_EVERY_MIN_MS = 1_000
NEEDS_PROGRAM = "wireguard.address is not set, so this gateway needs --announce"


class SharedSide:
    """The WireGuard side of `shared` mode, and the base class of the others."""

    reports_dialled_endpoints: ClassVar[bool] = False  # whether a dialled endpoint briefly counts as the client's

    def __init__(self, settings: WireguardTable) -> None:
        self._settings = settings
        self.fault: Fault | None = None  # why a gateway with these settings and options can never serve
        self.check: AnnounceCheck | None = None  # of the announce program, if there is one

    def make_rules(self, context: ModeContext) -> Mode:
        """Return the rules of the mode. This is called once."""
        return Mode(context)

    def make_data_path(self, node_id: str, thread: Executor) -> KernelPath:
        """Return the data path, whose methods all run in `thread`. This is called once."""
        return KernelPath(self._settings, node_id, self.make_virtual_ip)

    def make_virtual_ip(self) -> OuterAddress:
        """Return the virtual IP. This is called in the data path thread, each time the data path is set up."""
        return SharedIp(self._settings.outer, self._settings.address)


class FloatingSide(SharedSide):
    """The WireGuard side of `floating` mode. `program` moves the address where ARP and NDP cannot.

    Without `address` in the settings, a provider translates the endpoint's address to the holder's own.
    """

    def __init__(self, settings: WireguardTable, node_id: str, program: str | None) -> None:
        super().__init__(settings)
        self._node_id = node_id
        self._program = program
        self._address = settings.address or Address.parse(settings.endpoint).host  # what the program moves
        self._rules: Floating
        self._virtual_ip: FloatingIp
        if program is not None:
            timeout_s = settings.announce_timeout_ms / 1_000
            self.check = AnnounceCheck(program, self._address, node_id, timeout_s, self._is_holder)
        elif not settings.address:
            self.fault = Fault(NEEDS_PROGRAM, Fitness.UNABLE)

    def make_rules(self, context: ModeContext) -> Mode:
        """Return the rules of the mode."""
        self._rules = Floating(
            context, self._announce, self._schedule(), moves_break_connections=self._settings.masquerade
        )
        return self._rules

    def _schedule(self) -> AnnounceSchedule:
        """Return when to announce the virtual IP.

        The settings apply only to a program. ARP and NDP are instant, and are not rate-limited.
        """
        if self._program is None:
            return USUAL_SCHEDULE
        every_ms = self._settings.announce_every_ms and max(self._settings.announce_every_ms, ANNOUNCE_EVERY_MIN_MS)
        timeout_s = self._settings.announce_timeout_ms / 1_000
        return AnnounceSchedule(timeout_s, every_ms / 1_000, lag_s=timeout_s)

    def make_data_path(self, node_id: str, thread: Executor) -> KernelPath:
        """Return a data path that can be a warm standby."""
        return FloatingPath(self._settings, node_id, self.make_virtual_ip)

    def make_virtual_ip(self) -> OuterAddress:
        """Return a virtual IP that answers ARP or NDP while this gateway holds it."""
        if not self._settings.address:
            return _OwnAddress()
        self._virtual_ip = FloatingIp(
            self._settings.outer, self._settings.address, self._is_holder, detects_conflicts=self._program is None
        )
        return self._virtual_ip

    def _is_holder(self) -> bool:
        return self._rules.held_epoch() is not None

    async def _announce(self, epoch: int) -> None:
        if self.fault is not None:
            raise CommandError(self.fault.why)
        if self._program is not None:
            await run_announce_program(
                self._program, self._address, self._node_id, epoch, is_repetition=self._rules.is_announced()
            )
        if self._settings.address:
            self._virtual_ip.broadcast()
            for after_s in ANNOUNCE_AGAIN_AFTER_S:
                asyncio.get_running_loop().call_later(after_s, self._virtual_ip.broadcast)


class BalancedSide(SharedSide):
    """The WireGuard side of `balanced` mode. It is the `ListeningPath` that the rules need."""

    # A dialled client replies to the virtual IP, and so possibly to another gateway. That gateway treats the reply as a
    # hint only if the cluster knows the endpoint.
    reports_dialled_endpoints = True

    def __init__(self, settings: WireguardTable) -> None:
        super().__init__(settings)
        self._initiating = Batches(self._initiate_all)
        self._context: ModeContext
        self._path: BalancedPath
        self._thread: Executor

    def make_rules(self, context: ModeContext) -> Mode:
        """Return the rules of the mode."""
        self._context = context
        return Balanced(context, self)

    def make_data_path(self, node_id: str, thread: Executor) -> KernelPath:
        """Return a data path with standby peers."""
        self._path = BalancedPath(self._settings, node_id, self.make_virtual_ip)
        self._thread = thread
        return self._path

    def make_virtual_ip(self) -> OuterAddress:
        """Return a virtual IP without ARP or NDP replies, because it is reached by routing."""
        settings = self._settings
        return VirtualIp(settings.outer, settings.address) if settings.address else _OwnAddress()

    async def listen(self) -> Heard:
        """Return the new handshakes, and the senders other than the clients that have a session here."""
        if not self._context.knows_data_path():  # Nor the table, so keep a previous process's standby peers.
            return Heard({}, ())
        clients = self._context.clients()
        return await asyncio.get_running_loop().run_in_executor(self._thread, self._path.listen, clients)

    async def call(self, session_id: str, remote: str) -> None:
        """Start one round of handshake initiations, unless the client has a working session here."""
        await self._initiating.add((session_id, remote))

    async def _initiate_all(self, handshakes: list[tuple[str, str]]) -> None:
        await asyncio.get_running_loop().run_in_executor(self._thread, self._path.begin_rounds, handshakes)


class _OwnAddress:
    """Behind a balancer or a provider that does DNAT, packets arrive at an address that the machine already has."""

    def __init__(self) -> None:
        self.readers: dict[socket.socket, Callable[[], None]] = {}

    def restore(self) -> list[str]:
        return []

    def watch(self) -> None:
        pass

    def findings(self) -> list[Finding]:
        return []


def side_of(settings: WireguardTable, node_id: str, announce: str | None) -> SharedSide:
    """Return the WireGuard side of the configured mode."""
    if settings.mode == FLOATING:
        return FloatingSide(settings, node_id, announce)
    if announce is not None:
        raise InvalidArgument("announce", f'needs mode = "floating" in [wireguard], but the mode is "{settings.mode}"')
    return BalancedSide(settings) if settings.mode == BALANCED else SharedSide(settings)
