"""The three processes of a check, behind loopback proxies, and the cleanup of everything they started."""

import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from jepsen_like.check.descendants import kill_descendants
from jepsen_like.check.subject import DIRECTORY_VARIABLE, Subject
from jepsen_like.cluster.cluster import Cluster
from jepsen_like.cluster.hosts import Hosts, LoopbackHosts
from raftstore.client import Client
from raftstore.testing.files import CONFIG_NAME, default_ids, write_cluster
from raftstore.testing.processes import CALL_TIMEOUT_S

NODES = tuple(default_ids(3))
SESSIONS = {"freeze_timeout_ms": 2_000}  # A move to a gateway that dies times out quickly.
STORAGE = {"disk_free_min_bytes": 0, "wal_segment_bytes": 2 << 20}


def journal_of(directory: Path, node: str) -> Path:
    return directory / f"{node}.journal"


def home_of(directory: Path, node: str) -> Path:
    """Return the directory in which the user's data path may keep its files and sockets."""
    return directory / node


@dataclass(frozen=True)
class UsersProgram:
    """Runs `node_process.py` with the user's gateway or hook."""

    subject: Subject

    def write(self, directory: Path, nodes: Sequence[str], hosts: Hosts) -> None:
        tables = {node: {"peer": hosts.peer(node), "bind": hosts.bind(node)} for node in nodes}
        write_cluster(directory, tables, takeover="auto", timing=self.parameters(), sessions=SESSIONS, storage=STORAGE)

    def command(self, directory: Path, node: str, hosts: Hosts) -> list[str]:
        config = str(directory / CONFIG_NAME)
        order = {
            "config": config,
            "node": node,
            "journal": str(journal_of(directory, node)),
            "path": [str(place) for place in sys.path],
            "gateway": self.subject.gateway,
            "hook": self.subject.hook,
            "hook_has_gate": self.subject.hook_has_gate,
        }
        variables = {DIRECTORY_VARIABLE: home_of(directory, node), "RAFTSTORE_NODE": node, "RAFTSTORE_CONFIG": config}
        python = [sys.executable, "-P", "-u", "-m", "jepsen_like.check.node_process", json.dumps(order)]
        return ["env", *(f"{name}={value}" for name, value in variables.items()), *python]

    def parameters(self) -> dict[str, object]:
        return {**self.subject.timing, "lease_ttl_ms": self.subject.lease_ms}


class Gateways(Cluster):
    """A cluster that needs neither root privileges nor a compiler."""

    def __init__(self, subject: Subject, directory: Path) -> None:
        super().__init__(UsersProgram(subject), NODES, LoopbackHosts(NODES, 0), directory)

    async def launch(self) -> None:
        """Write the files, and start all processes. `begin` bootstraps them."""
        for node in self.node_ids:
            home_of(self.directory, node).mkdir(mode=0o700)
        self.write_files()
        await self.hosts.start(self.pids)
        for node in self.node_ids:
            self.start(node)

    def client(self, node: str) -> Client:
        """Return a new client of this node's API. The caller must close it."""
        return Client(self.endpoint(node), timeout_s=CALL_TIMEOUT_S)

    def reachable(self) -> list[str]:
        """Return the running nodes that have a majority."""
        return [node for node, has_quorum in self.with_quorum().items() if has_quorum]

    async def close(self) -> None:
        try:
            await super().close()
        finally:
            kill_descendants([home_of(self.directory, node) for node in self.node_ids])
