"""Runs whole clusters on this machine, to try raftstore, to test a program that embeds it, and to see what faults do.

`local_cluster` runs all nodes inside this process, as a gateway would embed one of them. `blocking_local_cluster` does
the same for a program that uses threads. `LocalProcesses` runs each node as a process of its own, so that single nodes
can be killed, frozen and started again.

Each of them writes a `cluster.conf` and certificates into a temporary directory, and removes everything at the end. The
demo, the tests and the benchmarks use the same functions.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import raftstore.client  # It loads `Client` only when that is used, which takes long. Embedded nodes do not need it.
from raftstore.client import NoAnswer, Unreachable
from raftstore.config import ClusterConfig
from raftstore.errors import ChangeUnknown, RaftstoreError, TransportError, Unavailable
from raftstore.status import Status
from raftstore.store.node.blocking import BlockingNode
from raftstore.store.node.node import START_TIMEOUT_MS, Node
from raftstore.store.transport.certs import create_ca, issue_node
from raftstore.system.socket_paths import UNIX_PATH_BYTES_MAX

CONFIG_NAME = "cluster.conf"
SMALL_DISK = {"disk_free_min_bytes": 16 << 20, "wal_segment_bytes": 8 << 20}  # temporary directories are often small
SOCKET_ROOM = 60  # how many bytes the path of a socket has behind the temporary directory
EXIT_WAIT_S = 10.0
READY_WAIT_S = 30.0
CALL_TIMEOUT_S = 12.0  # longer than a node takes to bootstrap a cluster, or to say why it cannot
POLL_S = 0.05
LOG_SHOWN_CHARS = 3_000

Nodes = int | Sequence[str] | Mapping[str, Mapping[str, Any]]


# --- nodes inside this process ---------------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def local_cluster(size: Nodes = 3, **settings: Any) -> AsyncIterator[dict[str, Node]]:
    """Run `size` connected nodes in this process. They are called vpn-1, vpn-2 and so on. For example::

        async with local_cluster(3) as nodes:
            session = await nodes["vpn-1"].create("alice")

    `settings` are keys of cluster.conf. A table is a dictionary, as in `timing={"lease_ttl_ms": 2_000}`. Every node is
    ready when the block begins. When the block ends, the nodes are stopped and their files are removed.

    In the place of a number, `size` may be a list of ids, or a mapping with keys of their [[node]] tables, as in
    `{"vpn-1": {"public_address": "127.0.0.1:4001"}}`. A node without `peer` gets a free port.
    """
    with _files(size, settings) as config:
        nodes: dict[str, Node] = {node_id: LocalNode(config, node_id) for node_id in config.node_ids}
        # The nodes stop one after the other, so that each knows whether a majority is left to commit its goodbye. If
        # they stopped together, the last one would wait for that in vain.
        async with contextlib.AsyncExitStack() as stops:
            for node in nodes.values():
                stops.push_async_callback(node.stop)
            await asyncio.gather(*(node.start() for node in nodes.values()))
            yield nodes


@contextlib.contextmanager
def blocking_local_cluster(size: Nodes = 3, **settings: Any) -> Iterator[dict[str, BlockingNode]]:
    """Do what `local_cluster` does, for a program with threads. For example::

        with blocking_local_cluster(3) as nodes:
            session = nodes["vpn-1"].create("alice")

    Each node is a `BlockingNode`, which any thread may use.
    """
    with _files(size, settings) as config:
        nodes = {node_id: BlockingNode(config, node_id) for node_id in config.node_ids}
        try:
            for node in nodes.values():
                node.start(wait_ms=None)
            if not config.is_sticky:
                next(iter(nodes.values())).bootstrap()
            for node in nodes.values():
                node.wait_ready(START_TIMEOUT_MS)
            yield nodes
        finally:
            for node in nodes.values():
                node.stop()


class LocalNode(Node):
    """A node of a cluster that exists on this machine only, to try and to test.

    There, no operator is at hand to type `raftstore bootstrap`. So one of the nodes bootstraps it at its start,
    unless there is one already.
    """

    async def wait_ready(self, wait_ms: int) -> None:
        """Bootstrap the cluster if that is left to this node, and then do what `Node.wait_ready` does."""
        if self.node_id == self.config.founder and self.status()["role"] == "new":
            with contextlib.suppress(Unavailable, ChangeUnknown):  # `Node.wait_ready` says what is missing.
                await self.bootstrap()
        await super().wait_ready(wait_ms)


@contextlib.contextmanager
def _files(size: Nodes, settings: Mapping[str, Any]) -> Iterator[ClusterConfig]:
    directory = temporary_directory()
    try:
        yield write_cluster(directory, _node_tables(size), **settings)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


# --- nodes as processes of their own ---------------------------------------------------------------------------------


class NodeFailed(RaftstoreError):  # noqa: N818 - says what happened
    """The process of a node has ended by itself, or was not ready in time. The message shows the end of its log."""


class LocalProcesses:
    """Runs each node of a cluster as a process of its own (`raftstore run`). For example::

        async with LocalProcesses(3) as cluster:
            session = await cluster.clients["vpn-1"].create("alice")
            cluster.kill("vpn-1")

    `nodes` is the number of nodes, a list of their ids, or a mapping that also has the other keys of their [[node]]
    tables. `settings` are keys of cluster.conf, as for `local_cluster`. The files of the cluster go into `directory`,
    or into a temporary one. **The directory is removed at the end in both cases.**

    Use this from the main thread. The kernel kills each process when the thread that started it ends.
    """

    def __init__(self, nodes: Nodes = 3, *, directory: Path | None = None, **settings: Any) -> None:
        self.node_ids = default_ids(nodes) if isinstance(nodes, int) else list(nodes)
        self.directory = directory or temporary_directory()
        self.clients: dict[str, raftstore.client.Client] = {}
        self.processes: dict[str, ChildProcess] = {}
        try:
            self.config = write_cluster(self.directory, _node_tables(nodes), **settings)
        except BaseException:
            self.close()
            raise

    async def __aenter__(self) -> Self:
        try:
            self.start(*self.node_ids)
            await self.bootstrap()
            await self.wait_ready(*self.node_ids)
        except BaseException:
            self.close()
            raise
        self.clients = {node_id: self.client(node_id) for node_id in self.node_ids}
        return self

    async def __aexit__(self, *_exc: object) -> None:
        for client in self.clients.values():
            await client.close()
        self.close()

    def close(self) -> None:
        """Kill all processes and remove all files."""
        kill_all(self.processes.values())
        shutil.rmtree(self.directory, ignore_errors=True)

    def endpoint(self, node_id: str) -> str:
        """Where the node's API listens, in the form that `Client` takes."""
        return f"unix:{self.directory}/run/{node_id}.sock"

    def client(self, node_id: str) -> raftstore.client.Client:
        """Return a new client of that node's API. The caller must close it."""
        return raftstore.client.Client(self.endpoint(node_id), timeout_s=CALL_TIMEOUT_S, node_id=node_id)

    async def bootstrap(self) -> None:
        """Bootstrap the cluster, when all nodes have been started. Sticky nodes need no such order."""
        if self.config.is_sticky:
            return
        for node_id in self.node_ids:
            await self._wait_for(node_id, lambda status: True, "did not answer")
        async with self.client(self.node_ids[0]) as client:
            try:
                await client.bootstrap()
            except RaftstoreError as problem:
                raise self._failed(f"the bootstrap has failed: {problem}", *self.node_ids) from None

    # --- starting nodes, and faults ------------------------------------------------------------------------------
    def start(self, *node_ids: str, config: Path | None = None, env: Mapping[str, str] | None = None) -> None:
        """Start these nodes, and return before they are ready.

        `config` is the path of another file than the cluster's own cluster.conf. `env` adds variables to the
        environment.
        """
        for node_id in node_ids:
            arguments = ["run", "--config", str(config or self.directory / CONFIG_NAME), "--node", node_id]
            self.processes[node_id] = ChildProcess(
                [*self.enter(node_id), sys.executable, "-m", "raftstore", *arguments, *self.options(node_id)],
                log=self._log_path(node_id),
                env={**python_environment(), **(env or {})},
            )

    def enter(self, node_id: str) -> list[str]:
        """Return what to put before the command of this node, so that it runs somewhere else."""
        return []

    def options(self, node_id: str) -> list[str]:
        """Return the options of `raftstore run` for this node, besides its file and its id."""
        return ["--debug-faults"]

    def kill(self, *node_ids: str) -> None:
        """Kill these nodes at the same moment (SIGKILL), as a crash would. They cannot finish anything."""
        kill_all([self.processes[node_id] for node_id in node_ids])

    def freeze(self, *node_ids: str) -> None:
        """Stop these processes where they are (SIGSTOP), until `thaw` lets them go on."""
        for node_id in node_ids:
            self.processes[node_id].pause()

    def thaw(self, *node_ids: str) -> None:
        """Let frozen processes go on (SIGCONT)."""
        for node_id in node_ids:
            self.processes[node_id].resume()

    # --- looking at nodes ----------------------------------------------------------------------------------------
    def log(self, node_id: str) -> str:
        """Return all that the node has logged."""
        path = self._log_path(node_id)
        return path.read_text(errors="replace") if path.exists() else ""

    def _log_path(self, node_id: str) -> Path:
        return self.directory / f"{node_id}.log"

    def running(self) -> list[str]:
        """Return the ids of the nodes whose processes run and are not frozen."""
        return [node_id for node_id, process in self.processes.items() if process.is_running and not process.is_paused]

    async def status(self, node_id: str) -> Status | None:
        """Return what the node says about itself, or None if it does not answer."""
        async with self.client(node_id) as client:
            with contextlib.suppress(Unreachable, NoAnswer):
                return await client.status()
        return None

    async def wait_ready(self, *node_ids: str) -> None:
        """Wait until these nodes can serve. Raises NodeFailed if one of them ends or takes longer than READY_WAIT_S."""
        for node_id in node_ids:
            await self._wait_for(node_id, lambda status: bool(status.get("ready")), "was not ready")

    async def _wait_for(self, node_id: str, holds: Callable[[Status], bool], otherwise: str) -> None:
        deadline = time.monotonic() + READY_WAIT_S
        while True:
            status = await self.status(node_id)
            if status is not None and holds(status):
                return
            if not self.processes[node_id].is_running:
                raise self._failed(f"the process of {node_id} has ended", node_id)
            if time.monotonic() > deadline:
                raise self._failed(f"{node_id} {otherwise} after {READY_WAIT_S:g} s", node_id)
            await asyncio.sleep(POLL_S)

    async def leader(self, among: Collection[str] = ()) -> str:
        """Wait until a node leads a majority, and return its id. `among` limits which nodes are asked."""
        deadline = time.monotonic() + READY_WAIT_S
        while time.monotonic() < deadline:
            for node_id in among or self.running():
                status = await self.status(node_id)
                if status is not None and status.get("role") == "leader" and status["ready"]:
                    return node_id
            await asyncio.sleep(POLL_S)
        raise self._failed(f"no node was leader of a majority after {READY_WAIT_S:g} s", *self.node_ids)

    def _failed(self, what: str, *node_ids: str) -> NodeFailed:
        logs = (f"The log of {node_id} ends with:\n{self.log(node_id)[-LOG_SHOWN_CHARS:]}" for node_id in node_ids)
        return NodeFailed("\n".join([what, *logs]))


class ChildProcess(subprocess.Popen[bytes]):
    """A process that this program has started. Its output goes into the file `log`.

    The kernel kills the process when the thread that started it ends. So nothing goes on running if this program is
    killed. Start it from the main thread, because any other thread may end earlier.
    """

    def __init__(
        self, command: Sequence[str], *, log: Path | None = None, env: Mapping[str, str] | None = None
    ) -> None:
        self.is_paused = False
        self.is_told_to_end = False
        with open(os.devnull if log is None else log, "ab") as output:
            super().__init__(
                [*dies_with_parent(), *command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=env,
                start_new_session=True,  # so that Ctrl-C reaches only this program, which then ends the others
            )

    @property
    def is_running(self) -> bool:
        """Whether the process has not ended. A paused process counts as running."""
        return self.poll() is None

    def pause(self) -> None:
        """Stop the process where it is (SIGSTOP)."""
        self.send_signal(signal.SIGSTOP)
        self.is_paused = True

    def resume(self) -> None:
        """Let a paused process go on (SIGCONT)."""
        self.send_signal(signal.SIGCONT)
        self.is_paused = False

    def terminate(self) -> None:
        """Ask the process to end (SIGTERM)."""
        self.is_told_to_end |= self.is_running
        super().terminate()

    def kill(self) -> None:
        """Kill the process, even if it is paused, and wait until it is gone."""
        self.is_told_to_end |= self.is_running
        super().kill()
        self.wait(EXIT_WAIT_S)


def kill_all(processes: Iterable[ChildProcess]) -> None:
    """Kill all these processes at the same moment, and wait until they are gone."""
    chosen = list(processes)
    for process in chosen:  # signal all of them before waiting for any, so that none can react to the end of another
        process.send_signal(signal.SIGKILL)
    for process in chosen:
        process.kill()


def dies_with_parent() -> list[str]:
    """Return words to put before a command, so that the kernel kills it when the thread that started it ends.

    The list is empty on a machine without `setpriv`. There, processes go on running if this program is killed.
    """
    setpriv = shutil.which("setpriv")
    return [] if setpriv is None else [setpriv, "--pdeathsig", "KILL", "--"]


def python_environment() -> dict[str, str]:
    """Return environment variables with which another Python process imports this copy of raftstore."""
    beside = str(Path(__file__).parents[1])
    inherited = os.environ.get("PYTHONPATH")
    return {**os.environ, "PYTHONPATH": os.pathsep.join([beside, *([inherited] if inherited else [])])}


# --- the files of a cluster ------------------------------------------------------------------------------------------


def default_ids(size: int) -> list[str]:
    """Return the ids "vpn-1", "vpn-2" and so on."""
    return [f"vpn-{number}" for number in range(1, size + 1)]


def loopback_nodes(node_ids: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return the [[node]] tables of nodes that all run on this machine, each on a free port."""
    ports = free_ports(len(node_ids))
    return {node_id: {"peer": f"127.0.0.1:{port}"} for node_id, port in zip(node_ids, ports, strict=True)}


def _node_tables(nodes: Nodes) -> dict[str, dict[str, Any]]:
    """Return the [[node]] tables of a number of nodes, of ids, or of tables that may lack `peer`."""
    if not isinstance(nodes, Mapping):
        return loopback_nodes(default_ids(nodes) if isinstance(nodes, int) else list(nodes))
    peers = loopback_nodes([node_id for node_id, table in nodes.items() if "peer" not in table])
    return {node_id: {**peers.get(node_id, {}), **table} for node_id, table in nodes.items()}


def write_cluster(directory: Path, nodes: Mapping[str, Mapping[str, Any]], **settings: Any) -> ClusterConfig:
    """Write cluster.conf and all certificates of a new cluster into `directory`, and return the configuration.

    `nodes` has the other keys of the [[node]] table for each id. `settings` are all other keys of cluster.conf.
    """
    config = write_config(directory / CONFIG_NAME, nodes, **settings)
    ca = create_ca(config.cluster)
    ca.write(directory / "ca.pem", directory / "ca.key")
    for node in config.nodes:
        issue_node(ca, config.cluster, node.id, [node.peer.host]).write(node.cert, node.key)
    return config


def write_config(path: Path, nodes: Mapping[str, Mapping[str, Any]], **settings: Any) -> ClusterConfig:
    """Do what `write_cluster` does, but without certificates. `path` is the file to write."""
    given = {"cluster": "local", **settings, "storage": {**SMALL_DISK, **settings.get("storage", {})}}
    tables: list[tuple[str, Mapping[str, Any]]] = [
        ("", {key: value for key, value in given.items() if not isinstance(value, Mapping)})
    ]
    tables += [(f"[{key}]", value) for key, value in given.items() if isinstance(value, Mapping)]
    tables += [("[[node]]", {"id": node_id, **keys}) for node_id, keys in nodes.items()]
    path.write_text("\n".join(f"{heading}\n{_lines(table)}" for heading, table in tables))
    return ClusterConfig.load(path)


def _lines(table: Mapping[str, Any]) -> str:
    """Write the keys of one table. TOML and JSON write texts and whole numbers in the same way."""
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in table.items())


def temporary_directory() -> Path:
    """Make a private directory and return its path. The caller must remove it.

    The path of a socket may have only about 100 bytes. So if the usual place for temporary files has a long path, the
    directory is made in /tmp or else in the working directory.
    """
    for parent in (None, "/tmp", os.getcwd()):
        with contextlib.suppress(OSError):
            path = Path(tempfile.mkdtemp(prefix="raftstore-", dir=parent))
            if len(str(path)) + SOCKET_ROOM <= UNIX_PATH_BYTES_MAX or parent == os.getcwd():
                return path
            path.rmdir()
    raise TransportError("No temporary directory can be made. Set TMPDIR to a directory in which you may write.")


def free_ports(count: int) -> list[int]:
    """Return free ports of 127.0.0.1.

    For about a minute the system gives none of them to a program that asks for any free port.
    """
    return [_reserved_port() for _ in range(count)]


def _reserved_port() -> int:
    """Return a port on which a connection has just ended.

    For about a minute the kernel gives such a port only to a server that asks for it by number, as our nodes do.
    """
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()):
        server.accept()[0].close()  # the side that closes first keeps the port reserved
        port: int = server.getsockname()[1]
        return port
