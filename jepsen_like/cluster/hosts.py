"""Isolates the nodes with network namespaces or loopback proxies, so that their network can be partitioned.

`choose` decides between the two. `unavailable` says which faults this machine cannot inject, and why. A cut is a set
of directed pairs of nodes. Each new cut replaces the previous one entirely.
"""

import contextlib
import os
import random
import socket
import subprocess
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Protocol

from jepsen_like.cluster import namespaces, proxy
from jepsen_like.cluster.namespaces import why_no_namespaces
from jepsen_like.cluster.proxy import Shape
from jepsen_like.cluster.switch_process import SwitchProcess
from raftstore.system.programs import CommandError
from raftstore.testing.files import free_ports

KINDS = ("auto", "namespaces", "loopback")
PEER_PORT = 7400
UDP_PORT = 7500

Pair = tuple[str, str]


class Hosts(Protocol):
    """A host for each node, and the network between them."""

    kind: str
    unavailable: dict[str, str]  # what this machine cannot do, and why

    def peer(self, node: str) -> str:
        """Return the "host:port" that the other nodes dial."""

    def bind(self, node: str) -> str:
        """Return the "host:port" where the node listens."""

    async def move(self, node: str) -> None:
        """Give the node another address, effective from its next start. Until then it keeps the old one."""

    def udp(self, node: str) -> tuple[str, int]:
        """Return the address where the node answers clients on UDP. It is never cut."""

    def namespace(self, node: str) -> int | None:
        """Return a process in whose network namespace the node must run, or None if it may run anywhere."""

    def client_socket(self) -> socket.socket:
        """Return a UDP socket that reaches `udp` of every node."""

    async def start(self, pid_of: Callable[[], dict[str, int]]) -> None:
        """Start the network, before the first node starts. `pid_of` returns the processes of the running nodes."""

    async def cut(self, pairs: Collection[Pair]) -> None:
        """Cut exactly these pairs, and return when that has taken effect."""

    async def shape(self, shape: Shape) -> None: ...

    async def close(self) -> None: ...


class NamespaceHosts:
    """A network namespace per node. `shaped` connects them by our own packet switch, not by the kernel's bridge."""

    kind = "namespaces"

    def __init__(self, nodes: Sequence[str], directory: Path, seed: int, *, shaped: bool) -> None:
        self.unavailable: dict[str, str] = {}
        self._seed = seed
        self._directory = directory
        self._network = namespaces.Network(nodes, bridged=not shaped)
        self._switch: SwitchProcess | None = None
        if not shaped:
            self.unavailable["packet"] = "this run did not ask for it, so the kernel's bridge connects the nodes"

    def peer(self, node: str) -> str:
        return f"{self._network.address(node)}:{PEER_PORT}"

    bind = peer

    async def move(self, node: str) -> None:
        self._network.move(node)

    def udp(self, node: str) -> tuple[str, int]:
        return self._network.client_address(node), UDP_PORT

    def namespace(self, node: str) -> int | None:
        return self._network.of[node].pid

    def client_socket(self) -> socket.socket:
        return self._network.switch.inside(lambda: socket.socket(socket.AF_INET, socket.SOCK_DGRAM))

    async def start(self, pid_of: Callable[[], dict[str, int]]) -> None:
        if self._network.bridged:
            return
        for node in self._network.nodes:
            self._network.of[node].inside(lambda: namespaces.offloads_off("eth0"))
        ports = {node: self._network.port(node) for node in self._network.nodes}
        self._switch = SwitchProcess(ports, self._network.switch.pid, self._directory, self._seed)
        await self._switch.start()

    async def cut(self, pairs: Collection[Pair]) -> None:
        if self._switch is not None:
            await self._switch.cut(sorted(pairs))
        else:
            self._network.cut(sorted(pairs))

    async def shape(self, shape: Shape) -> None:
        if self._switch is not None:
            await self._switch.shape(shape)

    async def close(self) -> None:
        if self._switch is not None:
            await self._switch.close()
        self._network.close()


class LoopbackHosts:
    """All nodes on 127.0.0.1, with a proxy in front of each."""

    kind = "loopback"

    def __init__(self, nodes: Sequence[str], seed: int) -> None:
        why = "needs network namespaces, because a proxy on loopback can only add delay"
        self.unavailable = {"loss, duplication, reordering": why}
        ports = free_ports(3 * len(nodes))
        size = len(nodes)
        self._ports = {node: (ports[i], ports[size + i]) for i, node in enumerate(nodes)}
        self._udp = {node: ports[2 * size + i] for i, node in enumerate(nodes)}
        self._pid_of: Callable[[], dict[str, int]] = dict
        self._proxies = proxy.Proxies(self._ports, self._dialer, random.Random(f"{seed}:proxies"))

    def _dialer(self, port: int) -> str | None:
        return proxy.holder_of(port, self._pid_of())

    def peer(self, node: str) -> str:
        return f"127.0.0.1:{self._ports[node][0]}"

    def bind(self, node: str) -> str:
        return f"127.0.0.1:{self._ports[node][1]}"

    async def move(self, node: str) -> None:
        self._ports[node] = free_ports(1)[0], self._ports[node][1]
        await self._proxies.listen(node, self._ports[node][0])

    def udp(self, node: str) -> tuple[str, int]:
        return "127.0.0.1", self._udp[node]

    def namespace(self, node: str) -> int | None:
        return None

    def client_socket(self) -> socket.socket:
        return socket.socket(socket.AF_INET, socket.SOCK_DGRAM)

    async def start(self, pid_of: Callable[[], dict[str, int]]) -> None:
        self._pid_of = pid_of
        await self._proxies.start()

    async def cut(self, pairs: Collection[Pair]) -> None:
        self._proxies.cut(frozenset(pairs))

    async def shape(self, shape: Shape) -> None:
        self._proxies.shape(shape)

    async def close(self) -> None:
        await self._proxies.close()


def can_become_root_of_a_namespace() -> bool:
    """Whether `unshare --user --map-root-user --net` works for this user."""
    with contextlib.suppress(OSError):
        command = ["unshare", "--user", "--map-root-user", "--net", "true"]
        return os.geteuid() != 0 and subprocess.run(command, capture_output=True, check=False).returncode == 0
    return False


def choose(kind: str, nodes: Sequence[str], directory: Path, seed: int, *, shaped: bool) -> Hosts:
    """Return hosts of this `kind`, or with "auto" the best that this machine supports.

    Raises CommandError if the kind is not supported here.
    """
    if kind == "loopback":
        return LoopbackHosts(nodes, seed)
    why = why_no_namespaces()
    if not why:
        made = NamespaceHosts(nodes, directory, seed, shaped=shaped or not namespaces.has_nft())
        if not shaped and not namespaces.has_nft():
            made.unavailable["kernel bridge"] = "nft is not installed (Debian: nftables), so our own switch is used"
        return made
    if kind == "namespaces":
        raise CommandError(f"namespaces: {why}")
    loopback = LoopbackHosts(nodes, seed)
    loopback.unavailable["namespaces"] = why
    return loopback
