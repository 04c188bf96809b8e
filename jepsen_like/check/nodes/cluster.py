"""The processes of the user's three nodes, and their faults."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from jepsen_like.check import descendants
from jepsen_like.check.account import Account
from jepsen_like.check.faults import FaultInjector, InjectedFault
from jepsen_like.check.gateways import SESSIONS, STORAGE, Gateways, UsersProgram, home_of
from jepsen_like.check.journal import now_ns
from jepsen_like.check.nodes.commands import Command, NodeSubject
from jepsen_like.check.nodes.resuming import ReceiveQueues
from jepsen_like.check.subject import DIRECTORY_VARIABLE, Subject
from jepsen_like.cluster.hosts import Hosts
from raftstore.testing.files import CONFIG_NAME, write_cluster

OUTAGE = "outage"
WORKER_PAUSE = "worker pause"
ALL_NODES = "all nodes"


def public_address(hosts: Hosts, node: str) -> str:
    host, port = hosts.udp(node)
    return f"{host}:{port}"


@dataclass(frozen=True)
class UsersNode(UsersProgram):
    """Runs the user's command, with a `cluster.conf` that gives each node a public address."""

    line: Command

    def write(self, directory: Path, nodes: Sequence[str], hosts: Hosts) -> None:
        tables = {
            node: {"peer": hosts.peer(node), "bind": hosts.bind(node), "public_address": public_address(hosts, node)}
            for node in nodes
        }
        write_cluster(directory, tables, takeover="auto", timing=self.parameters(), sessions=SESSIONS, storage=STORAGE)

    def command(self, directory: Path, node: str, hosts: Hosts) -> list[str]:
        config, home = directory / CONFIG_NAME, home_of(directory, node)
        words = self.line.filled(config=config, node=node, address=public_address(hosts, node), directory=home)
        return ["env", f"{DIRECTORY_VARIABLE}={home}", f"RAFTSTORE_NODE={node}", f"RAFTSTORE_CONFIG={config}", *words]


class Nodes(Gateways):
    """The same cluster as in a gateway check, running a different program."""

    def __init__(self, subject: NodeSubject, directory: Path) -> None:
        settings = Subject(timing=subject.timing)
        super().__init__(settings, directory)
        self.program = UsersNode(settings, subject.node)
        self.lease_ms = settings.lease_ms

    def address(self, node: str) -> str:
        return public_address(self.hosts, node)

    def have_workers(self) -> bool:
        """Return whether any node's command has started another process that is still running."""
        homes = {home_of(self.directory, node): pid for node, pid in self.pids().items()}
        return any(descendants.running_descendants(home, pid) for home, pid in homes.items())


class NodeFaults(FaultInjector):
    """The same faults as in a gateway check, plus an outage of the whole cluster and a pause of workers."""

    def __init__(self, nodes: Nodes) -> None:
        # Only `play_operator` needs accounts and clients. Here the nodes take over on their own.
        super().__init__(nodes, {node: Account(node, has_probe=True) for node in nodes.node_ids}, [])
        self._paused_workers: dict[str, set[int]] = {}

    async def pause_workers(self, node: str) -> None:
        """Pause every process that the node's command has started. The node itself keeps running."""
        gateways = self._gateways
        if paused := descendants.pause_descendants(home_of(gateways.directory, node), gateways.processes[node].pid):
            self._paused_workers[node] = paused
            self._begin(WORKER_PAUSE, node)

    def queues_of_paused(self, node: str) -> ReceiveQueues:
        """Return the sockets at which packets of clients wait for a paused node, or for its paused workers."""
        gateways = self._gateways
        pids = self._paused_workers.get(node) or {gateways.processes[node].pid}
        peers = [find(one) for one in gateways.node_ids for find in (gateways.hosts.peer, gateways.hosts.bind)]
        return ReceiveQueues(pids, {int(address.rpartition(":")[2]) for address in peers})

    async def resume(self, node: str) -> None:
        """Resume a paused node, or its paused workers."""
        descendants.resume(self._paused_workers.pop(node, ()))
        self._end(node, WORKER_PAUSE)
        await super().resume(node)

    def close(self) -> None:
        """Resume all paused workers. The final cleanup cannot find every one of them once its node is dead."""
        while self._paused_workers:
            descendants.resume(self._paused_workers.popitem()[1])

    async def outage(self) -> None:
        """Cut all links between the nodes. Clients still reach them."""
        self.done.append(InjectedFault(OUTAGE, ALL_NODES, now_ns()))
        nodes = self._gateways.node_ids
        await self._gateways.cut({(a, b) for a in nodes for b in nodes if a != b})

    async def end_all(self) -> None:
        await super().end_all()
        self._end(ALL_NODES, OUTAGE)
