"""Gateways whose nodes never run, in network namespaces that disappear with this process."""

import asyncio
import contextlib
import threading
from collections.abc import Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

from jepsen_like.tunnel.user import (
    ARRIVES_S,
    SERVER,
    SlowPath,
    User,
)
from raftstore import Binding, Node, Session, SessionState
from raftstore.config import WireguardTable
from raftstore.gate import Gate
from raftstore.gateway.installed import InstalledClient
from raftstore.members import ClusterMap, Member
from raftstore.system.programs import run
from raftstore.testing.devices import make_device
from raftstore.testing.files import loopback_nodes, write_config
from raftstore.testing.network import CLIENTS, PORT, SERVER_KEY, SHARED, GatewayNetwork, Namespace
from raftstore.wireguard.clients import entry as clients
from raftstore.wireguard.gateway import WireguardGateway
from raftstore.wireguard.kernel.device import Peer
from raftstore.wireguard.kernel.source_routes import SourceRoutes
from raftstore.wireguard.kernel.virtual_ip import SharedIp


def sh(host: Namespace, script: str) -> str:
    """Run a script on a host, and return what it prints."""
    return run("sh", "-ec", script, within=host.enter)


class Loop:
    """An event loop in its own thread, in a host's network namespace."""

    def __init__(self, host: Namespace) -> None:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        host.inside(self._thread.start)  # A new thread stays in the namespace of the thread that starts it.

    def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(ARRIVES_S)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class Gateway(Loop):
    """The data path of one gateway. Its node never runs, so the tests decide which clients it serves."""

    def __init__(self, host: Namespace, directory: Path) -> None:
        super().__init__(host)
        self.path: WireguardGateway | None = None
        self.host = host
        self._has_ipv6 = False
        self.has_gate = False
        self.gate: Gate | None = None  # Only the tests open it.
        self.members: list[str] | None = ["127.0.0.1:7400"]  # their addresses, or None before the bootstrap
        self._directory = directory
        self.device = make_device(host)
        key = directory / "server.key"
        key.write_text(SERVER_KEY)
        self.settings = WireguardTable(address=SHARED[0], key=str(key), outer="outer", inner="inner", clients=CLIENTS)

    def start(self, **keys: Any) -> None:
        """Start a new gateway process, with these changes to the [wireguard] table."""
        self.end_process()
        self.settings = replace(self.settings, **keys)
        self.run(self.open())

    def restart(self) -> None:
        """Start a new process that finds the same table and owns the same clients."""
        entries = self.path.clients
        self.start()
        if self._has_ipv6:  # The new process has mistaken it for an old virtual IP.
            self.run(self.add_ipv6())
        self.path.clients = entries
        self.path._installed.clients.update({key: InstalledClient(entry) for key, entry in entries.items()})

    def sh(self, script: str) -> str:
        return sh(self.host, script)

    def restore(self) -> None:
        """Make the gateway compare the kernel with the desired state now, rather than a few seconds later."""
        self.path._restorer.hurry()
        self.run(self.path.endpoints())

    def problem(self) -> str | None:
        """Return the worst fault, as the engine would report it."""
        faults = self.host.inside(self.path.faults)
        return min(faults, key=lambda fault: fault.rank).why if faults else None

    def claimed(self) -> set[str]:
        return self.host.inside(self.path._path.addresses.claimed)

    async def open(self) -> None:
        config = write_config(self._directory / "cluster.conf", loopback_nodes(["vpn-1"]))
        node = Node(config, "vpn-1")
        node.cluster_map = self._cluster_map
        self.path = WireguardGateway(node, self.settings, gate=None)
        self.gate = self.path._engine.deadline.gate = Gate.open("vpn-1", watch=True) if self.has_gate else None
        await self.path.prepare()

    def _cluster_map(self) -> ClusterMap | None:
        members = tuple(Member(f"vpn-{n}", address) for n, address in enumerate(self.members or (), 1))
        return ClusterMap(1, "c1", 1, members, ()) if members else None

    async def add_ipv6(self) -> None:
        """Give the gateway a second virtual IP, so that one site covers both IP versions."""
        self._has_ipv6 = True
        second = SharedIp("outer", SHARED[1])
        self.path._path.sockets.append(second.socket)
        second.restore()
        SourceRoutes("outer", "wg0", SHARED[1], PORT).restore()
        asyncio.get_running_loop().add_reader(second.socket, second.answer)

    def peers(self) -> dict[str, Peer]:
        return self.host.inside(self.path._path.device.peers)

    def take(self, user: User, endpoint: str | None = None) -> None:
        self.run(self.carry(user.key, user.addresses, endpoint))

    async def carry(self, key: str, addresses: tuple[str, ...] = (), endpoint: str | None = None) -> None:
        await self.serve(clients.ClientEntry(key, addresses, SERVER), endpoint)

    async def serve(self, client: clients.ClientEntry, endpoint: str | None = None) -> None:
        """Serve a client that last sent from `endpoint`. Its session id is its key."""
        key, entry = client.key, client.pack()
        self.path.clients = {**self.path.clients, key: entry}
        self.path._installed.clients[key] = InstalledClient(entry)
        binding = Binding("gateway", "udp", endpoint or "none")
        await self.path.carry(Session(key, SessionState.ATTACHED, "vpn-1", 1, 1, binding, 0, 0), entry)

    def give_up(self, user: User) -> str | None:
        """Return the client's last endpoint."""
        endpoint = self.peers()[user.key].endpoint
        self.run(self.path.release(user.key))
        return endpoint

    def end_process(self) -> None:
        """Close everything, as if the process had exited. Only the kernel and `wireguard-go` keep running."""
        if self.path is not None:
            self.run(self.path.close())

    def close(self) -> None:
        self.end_process()
        self.device.remove()
        super().close()


class GatewayRig:
    """Gateways in their network, which have not been started, and what a test adds to it."""

    def __init__(self, stack: contextlib.ExitStack, directory: Path, gateways: int) -> None:
        self.net = GatewayNetwork(gateways)
        stack.callback(self.net.close)
        self.gateways = [self.add(stack, Gateway(host, directory)) for host in self.net.gateways]
        self.first, self.second = self.gateways[0], self.gateways[-1]
        self._stack = stack

    @staticmethod
    def add[Part: ("Gateway", "User", "SlowPath")](stack: contextlib.ExitStack, part: Part) -> Part:
        stack.callback(part.close)
        return part

    def user(self, host: Namespace, endpoint: str = f"{SHARED[0]}:{PORT}") -> User:
        """Return a client that has connected through the first gateway, and may no longer initiate handshakes."""
        user = self.add(self._stack, User(self.net, host))
        self.first.take(user)
        user.connect(endpoint)
        user.mute()
        return user

    def slow_path(self) -> str:
        return self.add(self._stack, SlowPath(self.net.near, rtt_ms=700)).endpoint
