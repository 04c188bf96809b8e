"""Redis with a master and two replicas. All sync every write, and a change waits for one replica. There is no TLS.

This is not consensus. When the master dies, it is a matter of luck which acknowledged changes survive.
"""

import asyncio
import contextlib
import re
import shutil
import subprocess
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES, POLL_S, BenchCluster, Presence, starting
from jepsen_like.bench.plan import OF_CLIENTS, Case
from jepsen_like.bench.targets import redis_wire
from raftstore.testing.files import free_ports
from raftstore.testing.waiting import until

HOW_TO_GET = "apt-get install redis-server"
READY_WAIT_S = 20.0
MASTER = NODES[0]


@dataclass(frozen=True)
class RedisPeer:
    """The callers of all nodes talk to the master.

    The bytes on the wire therefore include their requests as well as the replication.
    """

    name: str = "redis"
    about: str = (
        "NOT consensus: acknowledged transitions can be lost; appendfsync always, 2 replicas, WAIT 1; no TLS; "
        "wire bytes with the callers'"
    )

    def presence(self) -> Presence:
        program = shutil.which("redis-server")
        if program is None:
            return Presence(None, HOW_TO_GET)
        output = subprocess.run([program, "--version"], capture_output=True, text=True, check=False).stdout
        found = re.search(r"v=(\S+)", output)
        return Presence("unknown" if found is None else found.group(1))

    def supports(self, case: Case) -> bool:
        """Replicas accept no writes, so there are no follower cases."""
        return case.kind not in ("owns", *OF_CLIENTS) and case.place != "follower"

    async def start(self, directory: Path) -> BenchCluster:
        ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        common = {"target": "redis_wire", "master_port": ports[MASTER], "leader": MASTER}
        targets = {node: {**common, "port": ports[node]} for node in NODES}
        cluster = BenchCluster(directory, targets, list(ports.values()))
        async with starting(cluster):
            for node in NODES:
                (directory / node).mkdir()
                cluster.servers.start_process(node, command(node, ports, directory / node))
            await _ready(ports[MASTER])
        return cluster


def command(node: str, ports: Mapping[str, int], directory: Path) -> list[str]:
    """Return the command line that starts a node."""
    options = {
        "port": str(ports[node]),
        "bind": "127.0.0.1",
        "dir": str(directory),
        "appendonly": "yes",
        "appendfsync": "always",
        "save": "",
        "repl-diskless-sync-delay": "0",
        "loglevel": "warning",
    }
    given = ["redis-server", *(part for name, value in options.items() for part in (f"--{name}", value))]
    return given if node == MASTER else [*given, "--replicaof", "127.0.0.1", str(ports[MASTER])]


async def _ready(port: int) -> None:
    """Wait until both replicas follow the master."""
    await until(
        lambda: _replicas_follow(port),
        within_s=READY_WAIT_S,
        poll_s=POLL_S,
        forgiven=(OSError, redis_wire.RedisFailed),  # The master is not listening yet, or is still loading.
        error=lambda _: BenchFailed("Redis was not ready, or its replicas did not follow"),
    )


async def _replicas_follow(port: int) -> bool:
    _, connection = await asyncio.get_running_loop().create_connection(redis_wire.RedisConnection, "127.0.0.1", port)
    with contextlib.closing(connection):
        output = await connection.ask(redis_wire.command(b"INFO", b"replication"))
    return isinstance(output, bytes) and output.count(b"state=online") == len(NODES) - 1
