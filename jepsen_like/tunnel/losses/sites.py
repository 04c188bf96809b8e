"""The two systems under comparison: a cluster, and one plain WireGuard server."""

import asyncio
import contextlib
import shlex
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import orjson

from jepsen_like.cluster.installation import Installation
from jepsen_like.tunnel.losses import network
from jepsen_like.tunnel.losses.clients import TunnelClient
from jepsen_like.tunnel.losses.long_link import LongLink
from jepsen_like.tunnel.losses.machines import OTHERS, SERVICE, SmallMachine
from jepsen_like.tunnel.losses.network import INNER, OUTER, LossesNetwork, address_of, port_of
from raftstore.config.tables import FITTING_STALL_LIMIT_MIN_MS, FLOATING
from raftstore.config.timings import DEDICATED
from raftstore.errors import RaftstoreError
from raftstore.members import WITNESS
from raftstore.ownership.gateway_reports import GATEWAYS
from raftstore.protocol.gateway_names import ADDRESS
from raftstore.testing.devices import UserspaceDevice, make_device
from raftstore.testing.network import PEER_PORT, PORT, SERVER_KEY
from raftstore.testing.processes import LocalProcesses
from raftstore.wireguard.clients.entry import CLIENTS

NUMBERS = {"vpn-1": 1, "vpn-2": 2, "witness": 3}  # of each node's host
GATEWAY_IDS = ("vpn-1", "vpn-2")
PAUSE_LEASES = 3  # A pause lasts for this many short leases, which is enough for an election and a takeover.
RESTART_AFTER_S = 1.0  # as in the systemd unit
ANNOUNCE_TIMEOUT_MS = 180_000
READ_WAIT_S = 1.0

_MASQUERADE = f"""
table ip nat {{
  chain out {{ type nat hook postrouting priority 100; iifname wg0 oifname {INNER} masquerade; }}
}}
"""


@dataclass(frozen=True)
class Layout:
    """How a row's cluster differs from the usual one."""

    raft_side: str = OUTER  # the network in which the nodes talk to each other
    has_health_address: bool = False
    masquerades: bool = False  # whether both sites use NAT. Otherwise replies find the clients by proxy ARP.
    is_routed: bool = False  # whether an announce program moves the virtual IP, instead of gratuitous ARP
    standby_leads: bool = False  # when the row starts. Otherwise the holder does.
    has_small_machines: bool = False  # whether each gateway and the plain server runs on a `SmallMachine`

    @property
    def virtual_ip(self) -> str:
        """The address that the clients connect to."""
        return network.ROUTED_VIRTUAL_IP if self.is_routed else network.LAN_VIRTUAL_IP


def timing_for(short_lease_ms: int) -> dict[str, int]:
    """Return the fastest timing, stretched to this short lease."""
    usual = {**DEDICATED.keys, "loop_stall_max_ms": FITTING_STALL_LIMIT_MIN_MS}
    stretched = {key: ms * short_lease_ms // usual["short_lease_ms"] for key, ms in usual.items()}
    return {**stretched, "lease_ttl_ms": max(usual["lease_ttl_ms"], 3 * short_lease_ms)}


class Deployment(ABC):
    """The target of a disturbance. Gateways are identified by host number."""

    net: LossesNetwork
    holder: int  # when the row starts
    standby: int | None
    witness: int | None
    machines: Sequence[SmallMachine]  # of the gateways in their order, if the layout has any

    def _make_tunnel(self, number: int, group: str) -> None:
        """Create a gateway's device. On a small machine, its `wireguard-go` runs in this cgroup."""
        device = make_device(self.net.gateways[number - 1])
        if self.machines and isinstance(device, UserspaceDevice):
            self.machines[number - 1].adopt(device.process.pid, group)

    @abstractmethod
    def pause_node(self, number: int, seconds: float | None = None) -> None:
        """Pause the node's process for `seconds`, or for longer than its lease."""

    @abstractmethod
    def move_witness_away(self, rtt_ms: int, loss: float) -> None:
        """Put the witness behind a high-latency link that loses this share of the frames in each direction."""

    @abstractmethod
    def kill_node(self, number: int, *, restart: bool) -> None:
        """Kill the node's process."""

    @abstractmethod
    def precede_announcements(self, number: int, command: str) -> None:
        """Make the announce program run this shell command first. If that fails, so does the program."""


class PlainServer(Deployment):
    """What `wg-quick` sets up. It has no node and no announce program, so their faults do not affect it."""

    holder = 1
    standby = None
    witness = None

    def __init__(
        self, net: LossesNetwork, layout: Layout, clients: Sequence[TunnelClient], machines: Sequence[SmallMachine]
    ) -> None:
        self.net = net
        self.machines = machines
        [host] = net.gateways
        self._make_tunnel(self.holder, OTHERS)
        peers = [word for client in clients for word in ("peer", client.entry.key, "allowed-ips", client.address)]
        host.run("wg", "set", "wg0", "listen-port", str(PORT), "private-key", "/dev/stdin", *peers, text=SERVER_KEY)
        host.ip(
            f"address add {layout.virtual_ip} dev {OUTER}",
            f"address add {network.TUNNEL_ADDRESS}/24 dev wg0",
            "link set wg0 mtu 1420 up",
        )
        host.set_sysctls({"ipv4/ip_forward": 1})
        if layout.masquerades:
            host.run("nft", "-f", "-", text=_MASQUERADE)
        else:
            host.set_sysctls({f"ipv4/conf/{INNER}/proxy_arp": 1})
        if layout.is_routed:
            net.router.ip(f"route add {layout.virtual_ip} via {address_of(self.holder, OUTER)}")

    def pause_node(self, number: int, seconds: float | None = None) -> None:
        """There is no node."""

    def move_witness_away(self, rtt_ms: int, loss: float) -> None:
        """There is no witness."""

    def kill_node(self, number: int, *, restart: bool) -> None:
        """There is no node."""

    def precede_announcements(self, number: int, command: str) -> None:
        """There is no announce program."""


class ClusterSite(LocalProcesses, Deployment):
    """Two gateways in `floating` mode and a witness."""

    witness = NUMBERS["witness"]

    def __init__(
        self,
        net: LossesNetwork,
        layout: Layout,
        timing: Mapping[str, int],
        installation: Installation | None,
        machines: Sequence[SmallMachine],
    ) -> None:
        self.net = net
        self.machines = machines
        self._layout = layout
        self._installation = installation
        self._pause_s = PAUSE_LEASES * timing["short_lease_ms"] / 1_000
        self._disturbances = contextlib.ExitStack()  # cancels their timers and threads
        nodes = {name: {"peer": f"{address_of(n, layout.raft_side)}:{PEER_PORT}"} for name, n in NUMBERS.items()}
        nodes["witness"]["role"] = WITNESS
        wireguard = {
            "mode": FLOATING,
            "address": layout.virtual_ip,
            "outer": OUTER,
            "inner": INNER,
            "clients": [network.CLIENT_RANGE],
            "tunnel_addresses": [network.TUNNEL_ADDRESS],
            "networks": [network.INNER_RANGE],
            "masquerade": layout.masquerades,
            "health_address": network.SERVER if layout.has_health_address else "",
            "announce_timeout_ms": ANNOUNCE_TIMEOUT_MS,
        }
        super().__init__(nodes, takeover="auto", wireguard=wireguard, timing=dict(timing))
        (self.directory / "server.key").touch(0o600)
        (self.directory / "server.key").write_text(SERVER_KEY)
        for node_id in GATEWAY_IDS:
            self._make_tunnel(NUMBERS[node_id], SERVICE)
            self.precede_announcements(NUMBERS[node_id], "true")

    # --- running the nodes --------------------------------------------------------------------------------------------
    def program(self) -> list[str]:
        """Run the chosen installation."""
        return super().program() if self._installation is None else self._installation.program

    def enter(self, node_id: str) -> list[str]:
        """Run each node on its own host, and each gateway on a small machine with the unit's reservations."""
        place = NUMBERS[node_id] - 1
        reserve = self.machines[place].enter_service() if self.machines and node_id in GATEWAY_IDS else []
        return [*reserve, *self.net.gateways[place].enter]

    def options(self, node_id: str) -> list[str]:
        """Add the announce program, if the network needs one."""
        if self._layout.is_routed and node_id in GATEWAY_IDS:
            return ["--announce", str(self._announce_program(NUMBERS[node_id]))]
        return []

    async def wait_ready(self, *node_ids: str) -> None:
        """Skip the witness. It serves no clients, so it never reports ready."""
        await super().wait_ready(*(node_id for node_id in node_ids if node_id in GATEWAY_IDS))

    def close(self) -> None:
        """Kill all nodes, and cancel pending restarts."""
        try:
            self._disturbances.close()
        finally:
            super().close()

    # --- asking the cluster -------------------------------------------------------------------------------------------
    async def add_clients(self, clients: Sequence[TunnelClient]) -> bool:
        """Add the clients to the shared table."""
        api = self.clients["vpn-1"]
        changes = {CLIENTS + client.name: client.entry.pack() for client in clients}
        await api.change_table((await api.read_table()).version, changes)
        return True

    async def are_gateways_healthy(self) -> bool:
        """Return whether both gateways have reported that they are healthy."""
        entries = (await self.clients["vpn-1"].read_table()).entries
        return all(orjson.loads(entries.get(GATEWAYS + name, b"{}")).get("well_since_ms") for name in GATEWAY_IDS)

    async def owner_of_address(self) -> str | None:
        """Return the gateway that holds the virtual IP, or None if none does or none responds.

        Either gateway may be paused or cut off, and the witness answers no reads, so the first answer counts.
        """
        reads = [asyncio.create_task(self.clients[node_id].get(ADDRESS)) for node_id in GATEWAY_IDS]
        try:
            for read in asyncio.as_completed(reads, timeout=READ_WAIT_S):
                with contextlib.suppress(RaftstoreError, TimeoutError):
                    return (await read).owner
            return None
        finally:
            for task in reads:
                task.cancel()
            await asyncio.gather(*reads, return_exceptions=True)

    def assign_roles(self, holder: str) -> str:
        """Make this gateway the holder and the other one the standby. Return the one that must lead."""
        [standby] = set(GATEWAY_IDS) - {holder}
        self.holder = NUMBERS[holder]
        self.standby = NUMBERS[standby]
        return standby if self._layout.standby_leads else holder

    async def is_led_by(self, node_id: str) -> bool:
        """Return whether this node is the leader. If not, ask the leader to hand over to it."""
        leader = (await self.clients["witness"].status())["leader"]
        if leader not in (None, node_id):
            await self.clients[leader].transfer_leadership(node_id)
        return leader == node_id

    # --- disturbances -------------------------------------------------------------------------------------------------
    def move_witness_away(self, rtt_ms: int, loss: float) -> None:
        """Add latency and loss to its link to the gateways."""
        side = self._layout.raft_side
        link = LongLink(self.net.switch, port_of(NUMBERS["witness"], side), side, rtt_ms, loss)
        self._disturbances.callback(link.close)

    def pause_node(self, number: int, seconds: float | None = None) -> None:
        """Pause the node's process for `seconds`, or for `PAUSE_LEASES` short leases."""
        node_id = self.node_ids[number - 1]
        self.freeze(node_id)
        timer = asyncio.get_running_loop().call_later(seconds or self._pause_s, self.thaw, node_id)
        self._disturbances.callback(timer.cancel)

    def kill_node(self, number: int, *, restart: bool) -> None:
        """Kill the node's process. With `restart`, restart it as systemd does."""
        node_id = self.node_ids[number - 1]
        self.kill(node_id)
        if restart:
            timer = asyncio.get_running_loop().call_later(RESTART_AFTER_S, self.start, node_id)
            self._disturbances.callback(timer.cancel)

    def precede_announcements(self, number: int, command: str) -> None:
        """Write the gateway's announce program. `$is_here` is nonempty if the route already points to this gateway."""
        on_router = shlex.join(["nsenter", "--target", str(self.net.router.pid), "--net"])
        via = address_of(number, OUTER)
        lines = [
            "#!/bin/sh -e",
            f'is_here=$({on_router} ip route show "$1" via {via})',
            command,
            f'exec {on_router} ip route replace "$1" via {via}',
        ]
        draft = self.directory / "announce.new"  # A shell that is running must not see its script change.
        draft.write_text("\n".join(lines) + "\n")
        draft.chmod(0o700)
        draft.replace(self._announce_program(number))

    def _announce_program(self, number: int) -> Path:
        return self.directory / f"announce-{number}"
