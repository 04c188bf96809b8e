"""Three gateways in one of the modes, and the cluster operations that the laboratory needs."""

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Set
from dataclasses import dataclass
from functools import partial

import orjson

from jepsen_like.cluster.installation import Installation
from jepsen_like.tunnel.disks import StallingDisks
from jepsen_like.tunnel.waiting import until
from raftstore.config import Address, tables
from raftstore.config.timings import GATEWAY_DEFAULT
from raftstore.ownership.gateway_reports import GATEWAYS
from raftstore.testing.network import PORT, SHARED, GatewayNetwork, Site
from raftstore.types import Session, SessionState
from raftstore.wireguard.clients import entry as clients

LAN = "lan"
ROUTED = "routed"
TRANSLATING = "translating"
CHECK_EVERY_MS = 500

Order = Callable[[], Awaitable[bool]]  # Idempotent, so it can be retried after a failure.


@dataclass(frozen=True)
class Setup:
    """How the packets of clients reach the gateways."""

    mode: str = tables.SHARED
    network: str = LAN
    ip_version: int = 4  # outside of the tunnel
    announce_delay_ms: int = 0  # how long a router takes to move the virtual IP
    check_every_ms: int = CHECK_EVERY_MS  # how often a balancer checks each gateway
    disks_can_stall: bool = False  # This needs a C compiler.
    installation: Installation | None = None  # run by the gateways instead of this one

    @property
    def address(self) -> str:
        """The address to which clients send."""
        return SHARED[self.ip_version == 6]

    @property
    def endpoint(self) -> str:
        """That address with its port."""
        return str(Address(self.address, PORT))


class LabSite(Site):
    """The parts common to all modes. The benchmark uses it too.

    The timing is what `init` writes, with the changes in `timing`. There is no short lease if that names only a logged
    one, or if another installation runs, which may not support one.
    """

    disks: StallingDisks | None = None

    def __init__(self, setup: Setup, timing: Mapping[str, int] | None, net: GatewayNetwork, **keys: object) -> None:
        self.setup = setup
        timing = timing or {}
        if "lease_ttl_ms" not in timing and setup.installation is None:
            timing = {**GATEWAY_DEFAULT.keys, **timing}
        super().__init__(timing, net, **{"mode": setup.mode, "address": setup.address, **keys})
        if setup.disks_can_stall:
            self.disks = StallingDisks(self.directory, self.node_ids)

    def program(self) -> list[str]:
        """Run the installation specified in the setup."""
        return super().program() if self.setup.installation is None else self.setup.installation.program

    def enter(self, node_id: str) -> list[str]:
        """Run each node on its own host, with a disk that can stall if the setup asks for one."""
        return [*super().enter(node_id), *(self.disks.enter(node_id) if self.disks else ())]

    def close(self) -> None:
        """Kill everything, and remove all files."""
        super().close()
        if self.disks:
            self.disks.close()

    def number_of(self, node_id: str) -> int:
        """Return this gateway's host number in the network."""
        return self.node_ids.index(node_id) + 1

    def heal_network(self) -> None:
        """Undo what such an order has done to the network."""

    def is_network_whole(self) -> bool:
        """Return whether the network treats all gateways as healthy."""
        return True

    async def order_to_migrate(self, session_id: str, owner: str) -> Order:
        """Return an order that moves this session to another gateway."""
        other = min(self.hosts.keys() - {owner})
        return await self.order_for(session_id, owner, partial(self.clients[owner].migrate, to=other))

    async def order_for(self, session_id: str, owner: str, operation: Callable[..., Awaitable[Session]]) -> Order:
        """Return an order that runs an operation on the session, unless an earlier attempt took effect."""
        api = self.clients[owner]
        before = await until(partial(api.get, session_id), f"{session_id} can be read")

        async def order() -> bool:
            now = await api.get(session_id)
            if now.epoch == before.epoch and now.state is SessionState.ATTACHED:
                await operation(session_id, expected_version=now.state_version)
            return True

        return order

    async def change_clients(self, entries: Mapping[str, clients.ClientEntry | None]) -> bool:
        """Add clients to the shared table, or remove them."""
        api = self.clients["vpn-1"]
        changes = {clients.CLIENTS + name: None if entry is None else entry.pack() for name, entry in entries.items()}
        await api.change_table((await api.read_table()).version, changes)
        return True

    async def is_led_by(self, wanted: Set[str]) -> bool:
        """Return whether one of these gateways leads the cluster. If none does, ask the leader to hand over to one."""
        leader = (await self.clients["vpn-1"].status())["leader"]
        if leader is not None and leader not in wanted:
            await self.clients[leader].transfer_leadership(min(wanted))
        return leader in wanted

    async def are_well(self, for_ms: int = 0) -> bool:
        """Return whether all gateways have been healthy for this long. Restart those that are down."""
        for node_id, process in self.processes.items():
            if not process.is_running:  # A service manager would do the same.
                self.start(node_id)
        entries = (await self.clients["vpn-1"].read_table()).entries
        youngest_ms = 0
        for node_id, api in self.clients.items():
            status = await api.status()
            report = orjson.loads(entries.get(GATEWAYS + node_id, b"{}"))
            if not (status["ready"] and report.get("run") == status["incarnation"] and report["well_since_ms"]):
                return False
            youngest_ms = max(youngest_ms, report["well_since_ms"])
        return self.is_network_whole() and status["cluster_time_ms"] - youngest_ms >= for_ms


class ModeSite(LabSite, ABC):
    """A site whose gateways the laboratory breaks. `modes.py` has a subclass for each mode."""

    networks: tuple[str, ...]  # in which the mode can be tested; the first one is the default
    lacks: tuple[str, ...]  # the faults that the mode does not support
    concern_one: tuple[str, ...] = ("end", "remove")  # All other faults affect all clients of the gateway.

    @abstractmethod
    async def order_to_move(self, client: str, owner: str) -> Order:
        """Return an order that moves the client to another gateway, using this mode's mechanism."""
