"""etcd with three nodes. It syncs every write, as it does by default, and uses no TLS, which spares it work.

There are two clients. aetcd is what a Python user would choose, and some peers build session ownership on it. The other
is a minimal client, so that the server is measured rather than the client.
"""

import asyncio
import importlib.util
import re
import shutil
import subprocess
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES, POLL_S, BenchCluster, Presence, starting
from jepsen_like.bench.plan import Case
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until

VERSION_MIN = (3, 5)  # 3.4 needs far more CPU time, so a ratio to it would flatter raftstore.
HOW_TO_GET = "apt-get install etcd-server"
TOO_OLD = "{program} is etcd {version}; put 3.5 or later first in PATH, such as etcd-server of Debian 13"
CLIENT_HOW_TO_GET = "pip install aetcd"
READY_WAIT_S = 30.0
ASK_TIMEOUT = aiohttp.ClientTimeout(total=2.0)
SYNCS = ("etcd_disk_wal_fsync_duration_seconds_count", "etcd_disk_backend_commit_duration_seconds_count")


@dataclass(frozen=True)
class Etcd:
    """etcd with one of the clients. `target` names the module of the callers, and `kinds` what they can do."""

    name: str
    about: str
    target: str
    kinds: Collection[str]
    needs_aetcd: bool = True

    def presence(self) -> Presence:
        program = shutil.which("etcd")
        if program is None:
            return Presence(None, HOW_TO_GET)
        if self.needs_aetcd and importlib.util.find_spec("aetcd") is None:
            return Presence(None, CLIENT_HOW_TO_GET)
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
        version = output.partition("\n")[0].rpartition(" ")[2]
        numbers = re.match(r"(\d+)\.(\d+)", version)
        if numbers is None or (int(numbers[1]), int(numbers[2])) < VERSION_MIN:
            return Presence(None, TOO_OLD.format(program=program, version=version or "of an unknown version"))
        return Presence(version)

    def supports(self, case: Case) -> bool:
        return case.kind in self.kinds

    async def start(self, directory: Path) -> BenchCluster:
        ports = free_ports(2 * len(NODES))
        clients = dict(zip(NODES, ports, strict=False))
        peers = dict(zip(NODES, ports[len(NODES) :], strict=True))
        given = {node: {"target": self.target, "node": node, "port": clients[node]} for node in NODES}
        cluster = EtcdCluster(directory, given, list(peers.values()))
        cluster.clients = clients
        async with starting(cluster):
            for node in NODES:
                cluster.servers.start_process(node, command(node, clients[node], peers, directory))
            await asyncio.gather(*(cluster.ready(node) for node in NODES))
        return cluster


def command(node: str, port: int, peers: Mapping[str, int], directory: Path) -> list[str]:
    """Return the command line that starts a node."""
    mine = f"http://127.0.0.1:{peers[node]}"
    client = f"http://127.0.0.1:{port}"
    everybody = ",".join(f"{other}=http://127.0.0.1:{at}" for other, at in peers.items())
    options = {
        "name": node,
        "data-dir": str(directory / node),
        "listen-client-urls": client,
        "advertise-client-urls": client,
        "listen-peer-urls": mine,
        "initial-advertise-peer-urls": mine,
        "initial-cluster": everybody,
        "initial-cluster-state": "new",
        "initial-cluster-token": directory.name,
        "log-level": "error",
    }
    return ["etcd", *(part for name, value in options.items() for part in (f"--{name}", value))]


class EtcdCluster(BenchCluster):
    """The number of syncs comes from etcd's own metrics: syncs of its log, and commits of its database."""

    clients: Mapping[str, int]

    async def ready(self, node: str) -> None:
        """Wait until the node is ready."""

        def failure(_: str = "") -> BenchFailed:
            said = self.servers.log(node)[-1_500:]
            return BenchFailed(f"etcd {node} did not start. Its log ends with:\n{said}")

        async def is_healthy() -> bool:
            if not self.servers.is_running(node):
                raise failure()
            return '"true"' in (await self._ask_http(node, "health") or "")

        await until(is_healthy, within_s=READY_WAIT_S, poll_s=POLL_S, error=failure)

    async def _ask_http(self, node: str, what: str) -> str | None:
        try:
            async with (
                aiohttp.ClientSession(timeout=ASK_TIMEOUT) as http,
                http.get(f"http://127.0.0.1:{self.clients[node]}/{what}") as answer,
            ):
                return await answer.text()
        except aiohttp.ClientError, TimeoutError:
            return None

    async def syncs(self) -> int | None:
        output = await asyncio.gather(*(self._ask_http(node, "metrics") for node in self.servers.node_ids))
        return None if None in output else sum(syncs_in(text or "") for text in output)


def syncs_in(metrics: str) -> int:
    """Return the sum of both counts in etcd's metrics."""
    lines = (line.split() for line in metrics.splitlines())
    return sum(int(float(line[1])) for line in lines if len(line) == 2 and line[0] in SYNCS)
