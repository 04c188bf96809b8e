"""A cluster of the opening: three nodes, and the servers that all its scenes share."""

import itertools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from jepsen_like.cluster.cluster import READY_WAIT_S, ClusterError
from jepsen_like.cluster.local_nodes import LocalNodes
from jepsen_like.cluster.programs import with_defect
from jepsen_like.opening.handles import puppet
from jepsen_like.opening.handles.servers import POLL_S, Handle, Refusal, Server
from jepsen_like.opening.scenes import together
from raftstore import RaftstoreError
from raftstore.members import Setting
from raftstore.testing.child import kill_all
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.waiting import until

NODES = ("n1", "n2", "n3")
PUBLIC_ADDRESSES = {"n1": "127.0.0.1:4001", "n2": "127.0.0.1:4002", "n3": "127.0.0.1:4003"}  # Nothing dials them.
LEASE_S = 3.0  # Three scenes wait for one. It still outlasts an election when its renewal is due.
CANARY_TTL_MS = 3_600_000  # whatever TTL its host has
TIMING_MS = {
    "election_timeout_min_ms": 700,
    "election_timeout_max_ms": 1_100,
    "lease_ttl_ms": round(LEASE_S * 1_000),
    "loop_stall_max_ms": 1_500,
}
EMBEDDED = "jepsen_like.opening.handles.embedded"  # named and not imported, because it loads the whole node


class Part(NamedTuple):
    """One node with its server."""

    is_embedded: bool  # Otherwise the node is `raftstore run`, and the server is its worker.
    options: Sequence[str] = ("on_release",)
    detaches: bool = True  # its `sessions.detach_after_takeover`


class Cast(NamedTuple):
    """What a cluster consists of."""

    name: str
    parts: Sequence[Part]  # one for each of NODES
    sessions: Mapping[str, int] = {}  # the settings of `[sessions]` that are not the defaults


class Stage:
    """The nodes run in `directory`, and the workers' logs go into `logs`. Call `close`, whatever happens.

    Most sessions begin at the server `home`. `second` and `third` are at the other nodes. `neighbor` is another worker
    at the node of `home`, and has no `on_release`. An embedded node has only one host, so there it is `home` itself.
    """

    def __init__(self, cast: Cast, directory: Path, logs: Path, defect: str | None) -> None:
        tables = {node: {"public_address": PUBLIC_ADDRESSES[node]} for node in NODES}
        self.nodes = LocalNodes(tables, directory, defect, timing=TIMING_MS, sessions=cast.sessions)
        self.canaries: dict[Server, Handle] = {}  # for each shared server, a handle that no scene touches
        self.drained: set[str] = set()
        self.stopped: set[str] = set()
        self._name = cast.name
        self._parts = dict(zip(NODES, cast.parts, strict=True))
        self._logs = logs
        self._defect = defect
        self._servers: list[Server] = []  # all that were ever started
        self._by_node: dict[str, Server] = {}
        self._neighbor: Server | None = None
        self._numbers = itertools.count()

    async def start(self) -> None:
        """Start the nodes and the shared servers."""
        for node, part in self._parts.items():
            self.start_node(node)
            if not part.is_embedded:
                self._by_node[node] = self.start_worker(node, *part.options)
        if not self.is_embedded(self.home.node):
            self._neighbor = self.start_worker(self.home.node)
        await self.nodes.bootstrap()

    async def close(self) -> None:
        """Kill all processes."""
        kill_all([*self.nodes.processes.values(), *(server.process for server in self._servers)])
        for server in self._servers:
            await server.wait_closed()

    @property
    def home(self) -> Server:
        return self.server_at("n1")

    @property
    def neighbor(self) -> Server:
        return self._neighbor or self.home

    @property
    def second(self) -> Server:
        return self.server_at("n2")

    @property
    def third(self) -> Server:
        return self.server_at("n3")

    @property
    def shared(self) -> tuple[Server, ...]:
        """All shared servers."""
        return tuple(dict.fromkeys((self.home, self.neighbor, self.second, self.third)))

    @property
    def places(self) -> tuple[Server, ...]:
        """Where a client of `home` can turn up: at the same server, at its neighbor, and at another node."""
        return self.shared[:-1]

    def server_at(self, node: str) -> Server:
        """Return the shared server with an `on_release` at this node. An embedded one changes with each restart."""
        return self._by_node[node]

    def is_embedded(self, node: str) -> bool:
        """Return whether the node runs in the process of its server."""
        return self._parts[node].is_embedded

    def start_node(self, node: str) -> None:
        """Start the next process of a node, and do not wait for it."""
        config = self._config_of(node)
        if not self.is_embedded(node):
            self.nodes.start(node, config=config)
            return
        arguments = [EMBEDDED, str(config), node, *self._parts[node].options]
        server = self._start_server("the embedded host", node, arguments, self.nodes.log_path(node))
        self._by_node[node] = server
        self.nodes.processes[node] = server.process

    def _config_of(self, node: str) -> Path:
        usual = self.nodes.directory / CONFIG_NAME
        if self._parts[node].detaches:
            return usual
        own = usual.with_stem(node)
        own.write_text(usual.read_text().replace("[sessions]\n", "[sessions]\ndetach_after_takeover = false\n"))
        return own

    def start_worker(self, node: str, *options: str) -> Server:
        """Start a worker with these options, and do not wait for it."""
        name = f"w{len(self._servers)}"
        arguments = [puppet.__name__, self.nodes.endpoint(node), *options]
        return self._start_server(name, node, arguments, self._logs / f"{name}.log")

    def _start_server(self, name: str, node: str, arguments: Sequence[str], log: Path) -> Server:
        self._servers.append(Server(name, node, with_defect([sys.executable, "-m", *arguments], self._defect), log))
        return self._servers[-1]

    def exits(self) -> list[str]:
        """Describe each node that has exited on its own, or else each such server."""
        return self.nodes.exits() or [server.about_exit() for server in self._servers if server.has_exited]

    def new_id(self) -> str:
        """Return a session id that has not been used. It names the cluster, whose logs say more about it."""
        return f"{self._name}-{next(self._numbers)}"

    async def settle(self) -> None:
        """Wait until all nodes serve, and each shared server has a live canary. This undoes stops and drains."""
        self._restart_stopped()
        while self.drained:
            await self._undrain(self.drained.pop())
        await self.nodes.wait_ready(*NODES)
        self.canaries = {server: canary for server, canary in self.canaries.items() if not server.is_killed}
        await together(*map(self._keep_canary, self.shared))

    def _restart_stopped(self) -> None:
        """Start the nodes that were stopped. The process of an embedded one has stayed until now."""
        while self.stopped:
            node = self.stopped.pop()
            self.nodes.kill(node)
            self.start_node(node)

    async def _undrain(self, node: str) -> None:
        async with self.nodes.client(node) as api:
            await _insist_on(api.undrain, f"the end of the drain of {node}")

    async def _keep_canary(self, server: Server) -> None:
        if server not in self.canaries or not (await self.canaries[server].look()).is_live:
            self.canaries[server] = await self.new_canary(server)

    async def new_canary(self, server: Server) -> Handle:
        """Wait until a server serves, and return a new handle of it."""
        await server.wait_ready()
        described = await _insist_on(
            lambda: server.ask("login", session_id=self.new_id(), ttl_ms=CANARY_TTL_MS), f"a login by {server}"
        )
        return Handle.of(server, described)

    @asynccontextmanager
    async def settings(self, changes: Mapping[str, Setting]) -> AsyncIterator[None]:
        """Change settings of the whole cluster for the duration of the block."""
        usual = dict(self.nodes.config.settings())
        try:
            await self._apply(changes)
            yield
        finally:
            await self._apply({name: usual[name] for name in changes})

    async def _apply(self, settings: Mapping[str, Setting]) -> None:
        async def is_applied_everywhere() -> bool:
            for node in NODES:
                async with self.nodes.client(node) as api:
                    now = await api.cluster_map()
                    if now is None:
                        return False
                    if not settings.items() <= dict(now.settings).items():
                        await api.change_map(now.with_settings(dict(settings)))
                        return False
            return True

        await _insist_on(is_applied_everywhere, "a change of the settings")


async def _insist_on[T](call: Callable[[], Awaitable[T]], what: str) -> T:
    """Repeat a call that a cluster refuses while it recovers from a fault."""
    refusals = (Refusal, RaftstoreError)
    return await until(call, what, within_s=READY_WAIT_S, poll_s=POLL_S, forgiven=refusals, error=ClusterError)
