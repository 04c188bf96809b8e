"""PySyncObj itself, on which raftstore is built, tuned for speed and inside the callers' processes.

The comparison shows what raftstore's changes to it cost or gain.
"""

from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from jepsen_like.bench.peers.base import NODES, BenchCluster, Presence, starting
from jepsen_like.bench.plan import MANY, OF_CLIENTS, Case
from raftstore.testing.files import free_ports


@dataclass(frozen=True)
class StockPeer:
    """This is always installed, because raftstore needs the library."""

    name: str = "pysyncobj"
    about: str = (
        "Raft that NEVER SYNCS: a power loss loses what it acknowledged; in the callers' process; no TLS; "
        "a read goes through the log"
    )

    def presence(self) -> Presence:
        return Presence(version("pysyncobj"))

    def supports(self, case: Case) -> bool:
        return case.kind not in ("owns", MANY, *OF_CLIENTS)

    async def start(self, directory: Path) -> BenchCluster:
        ports = dict(zip(NODES, free_ports(len(NODES)), strict=True))
        addresses = {node: f"127.0.0.1:{port}" for node, port in ports.items()}
        names = {address: node for node, address in addresses.items()}
        given = {
            node: {
                "target": "stock",
                "address": addresses[node],
                "others": [addresses[other] for other in NODES if other != node],
                "names": names,
                "journal": str(directory / f"{node}.journal"),
            }
            for node in NODES
        }
        cluster = BenchCluster(directory, given, list(ports.values()))
        async with starting(cluster):
            return cluster
