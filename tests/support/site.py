"""A cluster of real nodes in this process. Each has its own directory, as if it were a machine."""

import asyncio
import shutil
from dataclasses import replace

from click.testing import CliRunner

from raftstore import Node, manage
from raftstore.cli.main import main
from raftstore.client import Forbidden
from raftstore.config import ClusterConfig
from raftstore.node.environment import Environment
from raftstore.testing.files import free_ports, write_cluster
from raftstore.testing.waiting import until
from raftstore.transport.certs import Issued, issue_client

HOLDERS = {"operator": ("operator",), "alice": ("operator",), "radius": ("gateway", "vpn-1")}


class OperatedCluster:
    """The machine of the operator, and one for each node."""

    def __init__(self, root, size, public_addresses, settings):
        self.root = root
        self.here = root / "operator"
        self.here.mkdir()
        ports = iter(free_ports(2 * size))
        tables = {
            f"vpn-{number}": {"peer": f"127.0.0.1:{next(ports)}", "api": f"tcp:127.0.0.1:{next(ports)}"}
            for number in range(1, size + 1)
        }
        for node_id, address in public_addresses.items():
            tables[node_id]["public_address"] = address
        self.config = write_cluster(self.here, tables, **settings)
        ca = Issued.read(self.here / "ca.pem", self.here / "ca.key")
        for name, role in HOLDERS.items():
            issue_client(ca, "local", name, *role).write(self.here / f"{name}.pem", self.here / f"{name}.key")
        self.cluster = manage.Cluster(self.here / "cluster.conf", timeout_s=60)
        self.nodes = {}
        for node_id in tables:
            self.copy(node_id, "cluster.conf", "ca.pem", f"{node_id}.pem", f"{node_id}.key")

    def copy(self, machine, *files):
        (self.root / machine).mkdir(exist_ok=True)
        for file in files:
            shutil.copy(self.here / file, self.root / machine)

    def config_of(self, node_id):
        return ClusterConfig.load(self.root / node_id / "cluster.conf")

    async def start(self, node_id):
        self.nodes[node_id] = Node(self.config_of(node_id), node_id, environment=Environment(keep_entries=1))
        await self.nodes[node_id].start(wait_ms=None)

    async def stop(self, *node_ids):
        for node_id in node_ids:
            await self.nodes.pop(node_id).stop()

    async def serving(self, *node_ids):
        await until(lambda: all(self.nodes[node_id].status()["ready"] for node_id in node_ids), f"{node_ids} serve")

    async def seated(self):
        """Wait until the leader knows that all nodes have its log, which it needs to change the map."""

        def is_known(node):
            status = node.status()
            return status["role"] == "leader" and all(peer.get("lag") == 0 for peer in status["peers"])

        await self.serving(*self.nodes)
        await until(lambda: any(map(is_known, self.nodes.values())), "all have caught up")

    def client(self, holder, node_id):
        files = {"cert_path": self.here / f"{holder}.pem", "key_path": self.here / f"{holder}.key"}
        return replace(self.cluster, **files).client(self.config.node(node_id))

    async def refusing(self, holder):
        """Return the running nodes that refuse this holder."""
        found = []
        for node_id in sorted(self.nodes):
            try:
                async with self.client(holder, node_id) as client:
                    await client.status()
            except Forbidden:
                found.append(node_id)
        return found

    async def type(self, *words):
        return await asyncio.to_thread(CliRunner().invoke, main, [*words, "-c", str(self.here / "cluster.conf")])
