"""Runs each node of a cluster in a separate process, so that individual nodes can be killed, frozen and restarted.

`ProcessCluster` does that for any program, and all fixtures and `jepsen_like` build on it. `LocalProcesses` adds the
files and the command of `raftstore run`.
"""

import contextlib
import shutil
import socket
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, Self

import raftstore.client  # Loads the slow `Client` import lazily. Embedded nodes do not need it.
from raftstore.client import NoAnswer, Unreachable
from raftstore.errors import RaftstoreError
from raftstore.members import WITNESS
from raftstore.status import Status
from raftstore.testing.child import ChildProcess, kill_all, python_environment
from raftstore.testing.files import CONFIG_NAME, Nodes, default_ids, node_tables, temporary_directory, write_cluster
from raftstore.testing.waiting import WaitFailed, until

READY_WAIT_S = 30.0
CALL_TIMEOUT_S = 12.0  # longer than a node takes to bootstrap a cluster, or to say why it cannot
FRESH_LEASE_SHARE = 0.625  # how much of its lease a ready node must have left. A healthy one keeps two thirds.
POLL_S = 0.05
LOG_SHOWN_CHARS = 3_000


class NodeFailed(RaftstoreError):  # noqa: N818 - says what happened
    """The process of a node exited unexpectedly, or was not ready in time. The message shows the end of its log."""


class ProcessCluster:
    """Starts, kills and freezes one process for each node, and waits for them. Their logs go into `directory`.

    Use this from the main thread. The kernel kills each process when the thread that started it exits.
    """

    def __init__(self, node_ids: Iterable[str], directory: Path) -> None:
        self.node_ids = list(node_ids)
        self.directory = directory
        self.processes: dict[str, ChildProcess] = {}  # the latest one of each node that has been started

    # --- starting nodes, and faults ------------------------------------------------------------------------------
    def start_process(
        self,
        node_id: str,
        command: Sequence[str],
        env: Mapping[str, str] | None = None,
        talk: socket.socket | None = None,
    ) -> None:
        """Run a command as this node. `env` adds variables to the environment, and `talk` is for `ChildProcess`."""
        environment = {**python_environment(), **(env or {})}
        self.processes[node_id] = ChildProcess(command, log=self.log_path(node_id), env=environment, talk=talk)

    def kill(self, *node_ids: str) -> None:
        """Kill these nodes at the same moment (SIGKILL), as a crash would. They cannot finish anything."""
        kill_all([self.processes[node_id] for node_id in node_ids])

    def freeze(self, *node_ids: str) -> None:
        """Pause these processes (SIGSTOP) until `thaw` is called."""
        for node_id in node_ids:
            self.processes[node_id].pause()

    def thaw(self, *node_ids: str) -> None:
        """Resume frozen processes (SIGCONT)."""
        for node_id in node_ids:
            self.processes[node_id].resume()

    # --- inspecting nodes ----------------------------------------------------------------------------------------
    def is_running(self, node_id: str) -> bool:
        """Return whether the node has a process that has not exited. A frozen one counts."""
        return node_id in self.processes and self.processes[node_id].is_running

    def is_frozen(self, node_id: str) -> bool:
        """Return whether the node has a process that waits for `thaw`."""
        return self.is_running(node_id) and self.processes[node_id].is_paused

    def running(self) -> list[str]:
        """Return the ids of the nodes whose processes are running and not frozen."""
        return [node_id for node_id in self.processes if self.is_running(node_id) and not self.is_frozen(node_id)]

    def pids(self) -> dict[str, int]:
        """Return the id of each process that has not exited."""
        return {node_id: process.pid for node_id, process in self.processes.items() if process.is_running}

    def endpoint(self, node_id: str) -> str:
        """Where the node's API listens, in the form that `Client` takes."""
        return f"unix:{self.directory}/run/{node_id}.sock"

    def log(self, node_id: str) -> str:
        """Return everything that the node has logged."""
        path = self.log_path(node_id)
        return path.read_text(errors="replace") if path.exists() else ""

    def log_path(self, node_id: str) -> Path:
        """Return the file that collects the output of all processes of the node."""
        return self.directory / f"{node_id}.log"

    # --- waiting -------------------------------------------------------------------------------------------------
    async def wait_ended(self, node_id: str, within_s: float) -> None:
        """Wait until the node's process has exited, and kill it if that takes longer."""
        process = self.processes[node_id]
        try:
            await until(lambda: not process.is_running, within_s=within_s)
        except WaitFailed:
            process.kill()

    async def _wait_for(
        self,
        node_ids: Iterable[str],
        holds: Callable[[str], Awaitable[bool]],
        within_s: float,
        too_late: Callable[[], Exception],
    ) -> None:
        """Wait until a condition has held for each of these nodes. Raises `_ended` if a node exits first."""
        waiting = list(node_ids)

        async def has_held_for_all() -> bool:
            while waiting and await holds(waiting[0]):
                del waiting[0]
            if waiting and not self.is_running(waiting[0]):
                raise self._ended(waiting[0])
            return not waiting

        await until(has_held_for_all, within_s=within_s, poll_s=POLL_S, error=lambda _: too_late())

    def _ended(self, node_id: str) -> Exception:
        """Return the error for a node that exited while it was being waited for."""
        return self._failed(f"the process of {node_id} has exited", node_id)

    def _failed(self, what: str, *node_ids: str) -> NodeFailed:
        logs = (f"The log of {node_id} ends with:\n{self.log(node_id)[-LOG_SHOWN_CHARS:]}" for node_id in node_ids)
        return NodeFailed("\n".join([what, *logs]))


class LocalProcesses(ProcessCluster):
    """Runs each node of a cluster in a separate `raftstore run` process. For example::

        async with LocalProcesses(3) as cluster:
            session = await cluster.clients["vpn-1"].create("alice")
            cluster.kill("vpn-1")

    `nodes` is the number of nodes, a list of their ids, or a mapping that also has the other keys of their [[node]]
    tables. `settings` are keys of cluster.conf, as for `local_cluster`. The files of the cluster go into `directory`,
    or into a temporary one. **The directory is removed at the end in both cases.**

    Use this from the main thread. The kernel kills each process when the thread that started it exits.
    """

    def __init__(self, nodes: Nodes = 3, *, directory: Path | None = None, **settings: Any) -> None:
        node_ids = default_ids(nodes) if isinstance(nodes, int) else nodes
        super().__init__(node_ids, directory or temporary_directory())
        self.clients: dict[str, raftstore.client.Client] = {}
        try:
            self.config = write_cluster(self.directory, node_tables(nodes), **settings)
        except BaseException:
            self.close()
            raise

    async def __aenter__(self) -> Self:
        try:
            self.start(*self.node_ids)
            await self.bootstrap()
            await self.wait_ready(*(node.id for node in self.config.nodes if node.role != WITNESS))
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

    def client(self, node_id: str) -> raftstore.client.Client:
        """Return a new client of that node's API. The caller must close it."""
        return raftstore.client.Client(self.endpoint(node_id), timeout_s=CALL_TIMEOUT_S, node_id=node_id)

    async def bootstrap(self) -> None:
        """Bootstrap the cluster, once all nodes have been started. Sticky clusters need no bootstrap."""
        if self.config.is_sticky:
            return
        for node_id in self.node_ids:
            await self._wait_for_status(node_id, lambda status: True, "did not answer")
        async with self.client(self.node_ids[0]) as client:
            try:
                await client.bootstrap()
            except RaftstoreError as problem:
                raise self._failed(f"the bootstrap failed: {problem}", *self.node_ids) from None

    def start(self, *node_ids: str, config: Path | None = None, env: Mapping[str, str] | None = None) -> None:
        """Start these nodes, without waiting for them to be ready.

        `config` is the path of an alternative cluster.conf. `env` adds variables to the environment.
        """
        for node_id in node_ids:
            arguments = ["run", "--config", str(config or self.directory / CONFIG_NAME), "--node", node_id]
            command = [*self.enter(node_id), *self.program(), *arguments, *self.options(node_id)]
            self.start_process(node_id, command, env)

    def program(self) -> list[str]:
        """Return the `raftstore` command, which may belong to another installation."""
        return [sys.executable, "-m", "raftstore"]

    def enter(self, node_id: str) -> list[str]:
        """Return a prefix for this node's command, to run it somewhere else."""
        return []

    def options(self, node_id: str) -> list[str]:
        """Return the options of `raftstore run` for this node, besides its file and its id."""
        return ["--debug-faults"]

    async def status(self, node_id: str) -> Status | None:
        """Return the node's status, or None if it does not respond."""
        async with self.client(node_id) as client:
            with contextlib.suppress(Unreachable, NoAnswer):
                return await client.status()
        return None

    async def wait_ready(self, *node_ids: str) -> None:
        """Wait until these nodes can serve, with enough of their lease left to renew it in time.

        Raises NodeFailed if one exits or takes longer than READY_WAIT_S.
        """
        for node_id in node_ids:
            await self._wait_for_status(node_id, _stays_ready, "was not ready")

    async def _wait_for_status(self, node_id: str, holds: Callable[[Status], bool], otherwise: str) -> None:
        async def is_satisfied(node_id: str) -> bool:
            status = await self.status(node_id)
            return status is not None and holds(status)

        def too_late() -> NodeFailed:
            return self._failed(f"{node_id} {otherwise} after {READY_WAIT_S:g} s", node_id)

        await self._wait_for([node_id], is_satisfied, READY_WAIT_S, too_late)

    async def leader(self, among: Collection[str] = ()) -> str:
        """Wait until a node leads a majority, and return its id. `among` limits which nodes are asked."""

        async def ready_leader() -> str | None:
            for node_id in among or self.running():
                status = await self.status(node_id)
                if status is not None and status["role"] == "leader" and status["ready"]:
                    return node_id
            return None

        try:
            return await until(ready_leader, within_s=READY_WAIT_S, poll_s=POLL_S)
        except WaitFailed:
            raise self._failed(f"no node was leader of a majority after {READY_WAIT_S:g} s", *self.node_ids) from None


def _stays_ready(status: Status) -> bool:
    """Return whether a node is ready, with enough of its lease left.

    A lease counts from its request. If a fault has delayed that, the node may be ready for only milliseconds.
    """
    if not status["ready"]:
        return False
    lease_ms = status["timing"]["short_lease_ms"] or status["timing"]["lease_ttl_ms"]
    return status["lease_remaining_ms"] > FRESH_LEASE_SHARE * lease_ms
