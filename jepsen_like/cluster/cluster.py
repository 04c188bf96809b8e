"""Runs a cluster of real processes on hosts that can be separated.

`on_change` is called whenever a node starts or stops, or its reachability changes, so that the history records which
nodes lack a majority. `faulty.py` adds what only nemeses need.
"""

import asyncio
import contextlib
import gzip
import json
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from jepsen_like.cluster.hosts import Hosts, Pair
from jepsen_like.cluster.namespaces import in_namespace
from jepsen_like.cluster.programs import DATA, Program
from jepsen_like.cluster.proxy import Shape
from raftstore.client import Client
from raftstore.errors import RaftstoreError
from raftstore.status import SessionJson, Status
from raftstore.testing.child import ChildProcess, kill_all
from raftstore.testing.processes import ProcessCluster
from raftstore.testing.waiting import until

READY_WAIT_S = 40.0
STOP_WAIT_S = 15.0
POLL_S = 0.05
CALL_TIMEOUT_S = 4.0
_NAMES_AN_ERROR = re.compile(
    r"\b(ERROR|CRITICAL)\b|^[ |]*[\w.]*(Error|Exception): "
)  # logged, or the end of a traceback
LOG_SHOWN_CHARS = 1_500


def about_exit(name: str, process: ChildProcess | None, log: str) -> str:
    """Describe an exit that nobody has asked for. The first line has the cause, and the end of the log follows."""
    status = "" if process is None or process.is_running else f" with status {process.returncode}"
    return f"{name} exited{status}: {cause_in(log)}\n{log[-LOG_SHOWN_CHARS:]}"


def cause_in(log: str) -> str:
    """Return the last error in the log of a process that has exited, or else the last line."""
    lines = [line for line in log.splitlines() if line.strip()] or ["its log is empty"]
    errors = [line for line in lines if _NAMES_AN_ERROR.search(line)]
    return (errors or lines)[-1].strip(" |")


class ClusterError(Exception):
    """The cluster did not behave as the run requires. The message says what happened instead."""


class Cluster(ProcessCluster):
    """Runs `program` on `hosts`, with one process per node.

    All files are below `directory`. Its path must be short, because it holds Unix sockets.
    """

    def __init__(self, program: Program, nodes: Sequence[str], hosts: Hosts, directory: Path) -> None:
        super().__init__(nodes, directory)
        self.program = program
        self.hosts = hosts
        self.cuts: frozenset[Pair] = frozenset()
        self.on_change: Callable[[], None] = lambda: None
        self._onlookers: dict[str, Client] = {}
        self._asked_cuts: frozenset[Pair] = frozenset()
        self._isolated: str | None = None

    def write_files(self) -> None:
        """Create the directories of the cluster, and let the program write its files."""
        (self.directory / "run").mkdir(mode=0o700)
        (self.directory / "data").mkdir(mode=0o700)
        self.program.write(self.directory, self.node_ids, self.hosts)

    async def begin(self) -> None:
        """Bootstrap a cluster from nodes that all run on empty directories."""
        await self._wait_for_all(self.node_ids, "answer", self.answers)
        async with Client(self.endpoint(self.node_ids[0]), timeout_s=READY_WAIT_S) as client:
            try:
                await client.bootstrap()
            except RaftstoreError as problem:
                raise ClusterError(f"could not bootstrap the cluster: {problem}") from None

    async def close(self) -> None:
        """Stop all processes, and remove everything but `directory`."""
        kill_all(self.processes.values())
        for client in self._onlookers.values():
            await client.close()
        await self.hosts.close()

    # -- processes -----------------------------------------------------------------------------------------------------

    def data_dir(self, node: str) -> Path:
        """Return the data directory of a node. It is one level below the node's disk, because `recover` renames it."""
        return self.disk(node) / DATA

    def disk(self, node: str) -> Path:
        return self.directory / "data" / node

    def start(self, node: str) -> None:
        """Start the node's process, unless it is already running. Does not wait until the node serves."""
        if not self.is_running(node):
            command = [*in_namespace(self.hosts.namespace(node)), *self._command_of(node)]
            self.start_process(node, command, self._environment_of(node))
            self.on_change()

    def _command_of(self, node: str) -> list[str]:
        return self.program.command(self.directory, node, self.hosts)

    def _environment_of(self, node: str) -> dict[str, str]:
        """Return the node's additional environment variables."""
        return {}

    def kill(self, *node_ids: str) -> None:
        """Kill whichever of these nodes are running."""
        if running := [node for node in node_ids if self.is_running(node)]:
            super().kill(*running)
            self.on_change()

    def freeze(self, *node_ids: str) -> None:
        super().freeze(*node_ids)
        self.on_change()

    def thaw(self, *node_ids: str) -> None:
        super().thaw(*node_ids)
        self.on_change()

    async def stop(self, node: str) -> int | None:
        """Stop the node with SIGTERM, or with SIGKILL if that takes too long. Returns the exit status if it ran."""
        if not self.is_running(node):
            return None
        process = self.processes[node]
        process.resume()
        process.terminate()
        await self.wait_ended(node, STOP_WAIT_S)
        self.on_change()
        return process.returncode

    def log_end(self, node: str) -> str:
        return self.log(node)[-LOG_SHOWN_CHARS:] if self.log_path(node).exists() else "(no log)"

    # -- the network ---------------------------------------------------------------------------------------------------

    async def cut(self, pairs: Collection[Pair]) -> None:
        """Cut exactly these directed pairs from now on. All other cuts end, except those of `isolate`."""
        self._asked_cuts = frozenset(pairs)
        await self._cut()

    async def isolate(self, node: str | None) -> None:
        """Cut one node off from all others until the next call, whatever else is cut meanwhile."""
        self._isolated = node
        await self._cut()

    async def _cut(self) -> None:
        around = {(a, b) for a in self.node_ids for b in self.node_ids if a != b and self._isolated in (a, b)}
        wanted = self._asked_cuts | around
        self.cuts &= wanted  # report links before they work again, and cuts only once they have taken effect
        self.on_change()
        await self.hosts.cut(wanted)
        self.cuts = wanted
        self.on_change()

    async def shape(self, shape: Shape) -> None:
        await self.hosts.shape(shape)

    def with_quorum(self) -> dict[str, bool]:
        """Return for each node whether it reaches a majority in both directions, directly or through another node."""
        live = {node for node in self.node_ids if self.is_running(node) and not self.is_frozen(node)}
        reached = {node: self._reached(node, live) for node in live}
        leads = {node for node in live if 2 * len(reached[node]) > len(self.node_ids)}
        with_quorum = {node for node in live if reached[node] & leads or self._may_have_quorum(node)}
        return {node: node in with_quorum for node in self.node_ids}

    def _may_have_quorum(self, node: str) -> bool:
        """Return whether a running node may have a majority, regardless of which nodes it reaches."""
        return False

    def _reached(self, node: str, live: set[str]) -> set[str]:
        return {n for n in live if (node, n) not in self.cuts and (n, node) not in self.cuts}

    # -- what nodes say ------------------------------------------------------------------------------------------------

    async def status(self, node: str) -> Status | None:
        """Return the status that a node reports, or None if it does not answer."""
        if not self.is_running(node) or self.is_frozen(node):
            return None
        async with Client(self.endpoint(node), timeout_s=CALL_TIMEOUT_S) as client:
            with contextlib.suppress(RaftstoreError):
                return await client.status()
        return None

    async def answers(self, node: str) -> bool:
        """Return whether a node reports its status."""
        return await self.status(node) is not None

    async def serves(self, node: str) -> bool:
        """Return whether a node is serving and has its vote. If it lost its disk, this means that it has caught up."""
        status = await self.status(node)
        return status is not None and bool(status.get("ready")) and status.get("role") != "learner"

    async def owned_epoch(self, node: str, key: str) -> int | None:
        """Return the epoch under which the node owns the session, or None if it does not own it or does not answer."""
        client = self._onlookers.get(node)
        if client is None:
            client = self._onlookers[node] = Client(self.endpoint(node), timeout_s=CALL_TIMEOUT_S)
        try:
            return await client.owned_epoch(key)
        except RaftstoreError:
            return None

    async def wait_ready(self, nodes: Sequence[str]) -> None:
        """Wait until all these nodes are serving."""
        await self._wait_for_all(nodes, "serve", self.serves)

    async def _wait_for_all(self, nodes: Sequence[str], what: str, holds: Callable[[str], Awaitable[bool]]) -> None:
        await self._wait_for(nodes, holds, READY_WAIT_S, lambda: self._too_late(f"{', '.join(nodes)} to {what}"))

    def _ended(self, node_id: str) -> ClusterError:
        return ClusterError(about_exit(node_id, self.processes.get(node_id), self.log_end(node_id)))

    def _too_late(self, what: str) -> ClusterError:
        logs = "\n".join(map(self.log_end, self.node_ids))
        return ClusterError(f"timed out after {READY_WAIT_S:g} s waiting for {what}\n{logs}")

    async def leader(self) -> str | None:
        """Return the node that reports being leader with a quorum, or None."""
        for status in await asyncio.gather(*(self.status(node) for node in self.node_ids)):
            if status is not None and status.get("role") == "leader" and status.get("quorum"):
                return str(status["node"])
        return None

    async def settled(self) -> None:
        """Wait until all nodes have applied the same entries."""

        async def have_settled() -> bool:
            asked = await asyncio.gather(*(self.status(node) for node in self.node_ids))
            statuses = [status for status in asked if status is not None]
            return len(statuses) == len(asked) and self._are_alike(statuses)

        await until(
            have_settled, within_s=READY_WAIT_S, poll_s=POLL_S, error=lambda _: self._too_late("the nodes to agree")
        )

    def _are_alike(self, statuses: Sequence[Status]) -> bool:
        found = {(status["chain_index"], status["chain_head"], status["event_seq"]) for status in statuses}
        return len(found) == 1 and all(status["applied_index"] == status["commit_index"] for status in statuses)

    async def final(self, node: str) -> dict[str, Any]:
        """Return the final state of a node: its sessions, its audit events and the head of their hash chain."""
        async with Client(self.endpoint(node), timeout_s=CALL_TIMEOUT_S) as client:
            status = await client.status()
            sessions: list[SessionJson] = []
            while page := await client.list_sessions(limit=1_000, after=_last_id(sessions), consistency="local"):
                sessions += [session.as_dict() for session in page]
        return {
            "sessions": sessions,
            "events": audit_lines(self.data_dir(node) / "audit"),
            "head": status["chain_head"],
            "index": status["chain_index"],
            "event_seq": status["event_seq"],
        }

    def agree(self, finals: Mapping[str, Mapping[str, Any]]) -> bool:
        """Whether all final states are from the same point of the log, and the audit files contain all events up to it.

        Equal files are not enough. Nodes write their events only twice a second, so all files may lack the same ones.
        """
        if any(_last_number(final["events"]) != final["event_seq"] for final in finals.values()):
            return False
        return len({final["head"] for final in finals.values()}) == 1


def _last_number(lines: Sequence[Mapping[str, Any]]) -> int:
    last = lines[-1] if lines else {}
    return int(last.get("to", last.get("number", 0)))


def _last_id(sessions: Sequence[SessionJson]) -> str | None:
    return sessions[-1]["session_id"] if sessions else None


def audit_lines(directory: Path) -> list[dict[str, Any]]:
    """Return all complete lines of a node's audit files, the oldest first."""
    lines: list[dict[str, Any]] = []
    for name in sorted({path.name.removesuffix(".gz") for path in directory.glob("audit-*.jsonl*")}):
        if not name.endswith(".jsonl"):
            continue
        try:
            content = (directory / name).read_bytes()
        except FileNotFoundError:
            content = gzip.decompress((directory / f"{name}.gz").read_bytes())
        columns: list[str] = []
        for line in content.splitlines(keepends=True):
            if line.endswith(b"\n"):
                found = json.loads(line)
                if isinstance(found, list):  # an event; the header defines its columns
                    found = dict(zip(columns, found, strict=False))
                lines.append(found)
                columns = found.get("columns", columns)
    return lines
