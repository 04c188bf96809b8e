"""raftstore itself, inside the callers' processes, with or without a host, or behind its socket: workers or HTTP.

It uses mutual TLS, syncs every write and keeps its audit trail, as in production.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from jepsen_like.bench.peers.base import NODES, BenchCluster, Peer, Presence, starting
from jepsen_like.bench.plan import MANY, OF_CLIENTS, Case
from jepsen_like.cluster.installation import Installation
from raftstore import IS_COMPILED, __version__
from raftstore.config import ClusterConfig
from raftstore.testing.files import loopback_nodes, write_cluster
from raftstore.testing.processes import LocalProcesses

STORAGE = {"wal_segment_bytes": 64 << 20}  # the default of a real cluster; local ones usually have smaller segments


def _presence() -> Presence:
    return Presence(__version__ + (", compiled" if IS_COMPILED else ""))


def _ports(config: ClusterConfig) -> list[int]:
    return [node.peer.port for node in config.nodes]


@dataclass(frozen=True)
class RaftstoreEmbedded:
    """raftstore inside the callers' processes.

    `own_thread` is an argument of `Node`. `target` names the module with the requests that the process answers.
    `settings` go into cluster.conf. With `installation` the nodes are those of another release or build.
    """

    name: str = "raftstore"
    about: str = "the node in the callers' process; Raft; mutual TLS between nodes, every sync on, audit trail on"
    own_thread: bool = True
    target: str = "raftstore_embedded"
    settings: Mapping[str, Any] = field(default_factory=dict)
    installation: Installation | None = None

    def presence(self) -> Presence:
        return _presence() if self.installation is None else Presence(self.installation.version)

    def supports(self, case: Case) -> bool:
        return case.kind not in OF_CLIENTS

    async def start(self, directory: Path) -> BenchCluster:
        target = {"target": self.target, "own_thread": self.own_thread}
        return await _with_nodes_inside(directory, target, self.settings, self.installation)


@dataclass(frozen=True)
class RaftstoreHttp:
    """raftstore with a separate process for each node. Its callers use its Unix socket."""

    name: str = "raftstore-http"
    about: str = "`raftstore run` and a client of its HTTP API per node; a transition is one request, `reattach`"

    def presence(self) -> Presence:
        return _presence()

    def supports(self, case: Case) -> bool:
        """Creating very many sessions would take minutes."""
        return case.kind not in ("owns", MANY, *OF_CLIENTS)

    async def start(self, directory: Path) -> BenchCluster:
        return await _beside_nodes(directory, {"target": "raftstore_http"})


@dataclass(frozen=True)
class RaftstoreWorker:
    """raftstore with a separate process for each node, and one worker. `saves` chooses what a transition is."""

    name: str = "raftstore-worker"
    about: str = "`raftstore run` and a WorkerHost per node; a transition is `reconnect`: a read, a release, a commit"
    saves: bool = False

    def presence(self) -> Presence:
        return _presence()

    def supports(self, case: Case) -> bool:
        """A host specifies no version, and has no local reads. Only its transitions differ if it saves."""
        return case.kind in ("transition", MANY) or (case.kind in ("read", "owns", *OF_CLIENTS) and not self.saves)

    async def start(self, directory: Path) -> BenchCluster:
        return await _beside_nodes(directory, {"target": "raftstore_host", "saves": self.saves})


@dataclass(frozen=True)
class RaftstoreHost(RaftstoreWorker):
    """The same calls to a `SessionHost`, whose node runs inside the callers' process."""

    name: str = "raftstore-host"
    about: str = "a SessionHost and its node in the callers' process; a transition is `reconnect` at the same node"
    installation: Installation | None = None

    def presence(self) -> Presence:
        return _presence() if self.installation is None else Presence(self.installation.version)

    async def start(self, directory: Path) -> BenchCluster:
        target = {"target": "raftstore_host", "saves": self.saves}
        return await _with_nodes_inside(directory, target, {}, self.installation)


def of_installation(installation: Installation, chosen: Iterable[Peer]) -> list[Peer]:
    """Return the peers for another installation: the low-level calls, and each embedded host among `chosen`."""
    ours: list[RaftstoreEmbedded | RaftstoreHost] = [RaftstoreEmbedded()]
    ours += [peer for peer in chosen if isinstance(peer, RaftstoreHost)]
    return [
        replace(
            peer,
            name=f"{peer.name} ({installation.name})",
            about=f"as {peer.name}, but as it is installed in {installation.directory}",
            installation=installation,
        )
        for peer in ours
    ]


async def _with_nodes_inside(
    directory: Path, target: Mapping[str, Any], settings: Mapping[str, Any], installation: Installation | None = None
) -> BenchCluster:
    """Start callers that each embed a node."""
    settings = {**settings, "storage": {**STORAGE, **settings.get("storage", {})}}
    config = write_cluster(directory, loopback_nodes(NODES), **settings)
    given = {node: {**target, "config": str(directory / "cluster.conf"), "node": node} for node in NODES}
    async with starting(BenchCluster(directory, given, _ports(config))) as cluster:
        if installation is not None:
            cluster.callers.use(installation)
        return cluster


async def _beside_nodes(directory: Path, target: Mapping[str, Any]) -> BenchCluster:
    """Start `raftstore run` for each node, and callers that use its Unix socket."""
    nodes = LocalProcesses(NODES, directory=directory, storage=STORAGE)
    given = {node: {**target, "endpoint": nodes.endpoint(node)} for node in NODES}
    cluster = BenchCluster(directory, given, _ports(nodes.config))
    cluster.servers = nodes
    async with starting(cluster):
        nodes.start(*NODES)
        await nodes.bootstrap()
        await nodes.wait_ready(*NODES)
    return cluster
