"""Runs a cluster of real processes on hosts that can be separated. Faults and callers work on this cluster.

`on_change` is called whenever a node starts or stops, and whenever others can or cannot reach it any more. So the
history knows which nodes lack a majority. Closing the cluster ends all processes, but does not undo faults.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.cluster.disks import DiskError, PowerDisks
from jepsen_like.cluster.hosts import Hosts, Pair
from jepsen_like.cluster.namespaces import in_namespace
from jepsen_like.cluster.programs import DATA, Program, of_next_release
from jepsen_like.cluster.proxy import Shape
from jepsen_like.cluster.shim import Shim, ShimError, compile_shim
from raftstore.client import Client
from raftstore.errors import RaftstoreError
from raftstore.local import ChildProcess, dies_with_parent, kill_all, python_environment
from raftstore.status import SessionJson, Status

READY_WAIT_S = 40.0
STOP_WAIT_S = 15.0
COMMAND_WAIT_S = 30.0
POLL_S = 0.05
# How long a starving process runs and halts in turn, so that it gets a fifth of a CPU.
RUN_S = 0.02
HALT_S = 0.08
CALL_TIMEOUT_S = 4.0
LOG_SHOWN_CHARS = 1_500
REFUSAL_CHARS = 600
REFUSAL = "move the data directory away"  # part of the message of a node that refuses damaged files
TOO_OLD = "RELEASE_TOO_OLD"  # stands in the message of a node whose release does not speak the protocol level


class ClusterError(Exception):
    """The cluster does not do what the run needs. The message says what happened instead."""


@dataclass
class Restoration:
    """What becomes of each node when a cluster is restored, and how far that is."""

    first: str  # begins the new cluster
    former: str  # comes back with its old disk, and must be refused
    lost: list[str]  # have lost their disks
    backup: Path | None  # the file from which the cluster is restored, or None to go on from the disk of `first`
    saved_from: int  # when somebody began to save that file, in nanoseconds of the run
    lives_on_s: float  # how long `former` lives on beside the new cluster
    has_begun: bool = False
    has_returned: bool = False  # whether `former` has come back with its old disk, and has lost that since


def has_all(status: Mapping[str, Any]) -> bool:
    """Return whether a node serves and votes. If it had lost its disk, it has everything again."""
    return bool(status.get("ready")) and status.get("role") != "learner"


class Cluster:
    """Runs `program` on `hosts`, with one process per node.

    All files are below `directory`. Its path must be short, because it holds Unix sockets.
    """

    def __init__(self, program: Program, nodes: Sequence[str], hosts: Hosts, directory: Path) -> None:
        self.program = program
        self.nodes = list(nodes)
        self.hosts = hosts
        self.directory = directory
        self.cuts: frozenset[Pair] = frozenset()
        self.shims: dict[str, Shim] = {}
        self.unavailable = dict(hosts.unavailable)
        self.on_change: Callable[[], None] = lambda: None
        self._children: dict[str, ChildProcess] = {}
        self._starving: dict[str, asyncio.Task[None]] = {}
        self._onlookers: dict[str, Client] = {}
        self.lost_disks: set[str] = set()  # nodes whose disk was wiped or damaged, until they have caught up
        self.may_end: set[str] = set()  # nodes that may end by themselves, because their disk has failed
        self.surprises: list[str] = []  # what nodes have done that no fault explains
        self.damaged: set[str] = set()  # nodes whose files were damaged, so that they may refuse to start
        self.refused: dict[str, str] = {}  # damaged nodes that refused their last start, and what they logged
        self.rebuilding: set[str] = set()  # nodes that start again with an empty disk, until they serve
        # Called with "fault" when a node is rebuilt, and with "heal" when it serves again.
        self.on_rebuild: Callable[[str, str, str], None] = lambda f, node, why: None
        # Writes an event about a node into the history, whose times `now_ns` tells.
        self.tell: Callable[[str, str, Any], None] = lambda f, node, value: None
        self.now_ns: Callable[[], int] = time.monotonic_ns
        self.disks: PowerDisks | None = None
        self.without_power: set[str] = set()
        self.changing: set[str] = set()  # nodes that one nemesis has taken for itself
        self.removed: set[str] = set()  # nodes that are not, or soon will not be, members. They end by themselves.
        self.is_fast = False  # whether the timing of all nodes was changed
        self.is_upgrading = False  # whether a fault restarts one node after the other with another release
        self.upgraded: set[str] = set()  # nodes that run the next release whenever they start
        self.regrowing: set[str] = set()  # nodes of a restored cluster that has not given all of them a vote yet
        self.restoration: Restoration | None = None
        self._asked_cuts: frozenset[Pair] = frozenset()
        self._isolated: str | None = None
        self.may_go_back = True  # whether a node may run the present release again. Not after a higher protocol level.

    async def open(self, *, can_lose_power: bool = False) -> None:
        """Write the files, start all nodes, and wait until all serve. Raises ClusterError if they do not.

        With `can_lose_power`, each node gets a disk of its own whose power can be cut, if this machine allows that.
        """
        (self.directory / "run").mkdir(mode=0o700)
        (self.directory / "data").mkdir()
        self.program.write(self.directory, self.nodes, self.hosts)
        self._make_shims()
        if can_lose_power:
            try:
                self.disks = PowerDisks(self.directory, {node: self.disk(node) for node in self.nodes})
            except DiskError as problem:
                self.unavailable["power"] = str(problem)
        await self.hosts.start(self.pids)
        for node in self.nodes:
            self.start(node)
        await self.begin()
        await self.wait_ready(self.nodes)

    async def begin(self) -> None:
        """Let the nodes, which all run on empty directories, begin a cluster."""
        await self._wait_for(self.nodes, "answer", lambda status: True)
        async with Client(self.endpoint(self.nodes[0]), timeout_s=READY_WAIT_S) as client:
            try:
                await client.bootstrap()
            except RaftstoreError as problem:
                raise ClusterError(f"the cluster did not begin: {problem}") from None

    def _make_shims(self) -> None:
        try:
            library = compile_shim(self.directory)
        except ShimError as problem:
            self.unavailable["clock"] = self.unavailable["disk errors"] = str(problem)
            return
        for node in self.nodes:
            page = self.directory / f"{node}.page"
            self.shims[node] = Shim(library, page, self.disk(node))

    async def close(self) -> None:
        """End all processes, and remove everything but `directory`."""
        await self.feed()
        kill_all(self._children.values())
        for client in self._onlookers.values():
            await client.close()
        await self.hosts.close()
        if self.disks is not None:
            self.disks.close()
        for shim in self.shims.values():
            shim.close()

    # -- processes ---------------------------------------------------------------------------------------------------

    def data_dir(self, node: str) -> Path:
        """Return the data directory of a node. It is one level below the node's disk, because `recover` renames it."""
        return self.disk(node) / DATA

    def disk(self, node: str) -> Path:
        return self.directory / "data" / node

    def pids(self) -> dict[str, int]:
        return {node: child.pid for node, child in self._children.items() if child.is_running}

    def is_running(self, node: str) -> bool:
        child = self._children.get(node)
        return child is not None and child.is_running

    def is_paused(self, node: str) -> bool:
        return self.is_running(node) and self._children[node].is_paused

    def start_all(self) -> None:
        """Start every node that no nemesis has taken for itself."""
        for node in self.nodes:
            if node not in self.changing:
                self.start(node)

    def start(self, node: str) -> None:
        """Start the node's process, unless it runs already or has no power. Does not wait until the node serves."""
        if self.is_running(node) or node in self.without_power:
            return
        self.note_ends()
        self.refused.pop(node, None)
        shim = self.shims.get(node)
        environment = python_environment() | ({} if shim is None else shim.environment())
        command = self.program.command(self.directory, node, self.hosts)
        if node in self.upgraded:
            command = of_next_release(command)
        self._children[node] = ChildProcess(
            [*in_namespace(self.hosts.namespace(node)), *command],
            log=self.directory / f"{node}.log",
            env=environment,
        )
        self.on_change()

    def note_ends(self) -> None:
        """Note which nodes have ended by themselves, and whether they had a reason."""
        for node, child in list(self._children.items()):
            if child.is_running:
                continue
            del self._children[node]
            if child.is_told_to_end:
                continue
            said = self.log_end(node)[-REFUSAL_CHARS:]
            if node in self.damaged and REFUSAL in said:
                self.refused[node] = said
            elif node not in self.may_end | self.removed and not (self._is_outdated(node) and TOO_OLD in said):
                self.surprises.append(f"{node} ended with status {child.returncode}: {said}")

    def _is_outdated(self, node: str) -> bool:
        return not self.may_go_back and node not in self.upgraded

    def kill(self, node: str) -> None:
        """End the node's process with SIGKILL."""
        self.note_ends()
        if node in self._children:
            self._children[node].kill()
            self.on_change()

    def pause(self, node: str) -> None:
        self._children[node].pause()
        self.on_change()

    def resume(self, node: str) -> None:
        self._children[node].resume()
        self.on_change()

    def starve(self, node: str) -> None:
        """Let the node's process run only a part of the time, as under a tight quota, until `feed` is called."""

        async def starving() -> None:
            while True:
                for number, seconds in ((signal.SIGSTOP, HALT_S), (signal.SIGCONT, RUN_S)):
                    child = self._children.get(node)
                    if child is not None and not child.is_paused:
                        child.send_signal(number)
                    await asyncio.sleep(seconds)

        if node not in self._starving:
            self._starving[node] = asyncio.create_task(starving())

    async def feed(self) -> None:
        """Let all nodes run all the time again."""
        for node, task in self._starving.items():
            task.cancel()
            child = self._children.get(node)
            if child is not None and not child.is_paused:
                child.send_signal(signal.SIGCONT)
        await asyncio.gather(*self._starving.values(), return_exceptions=True)
        self._starving.clear()

    async def stop(self, node: str) -> int | None:
        """Stop the node with SIGTERM, or with SIGKILL if that takes too long. Returns the exit status."""
        self.note_ends()
        child = self._children.get(node)
        if child is None:
            return None
        child.resume()
        child.terminate()
        deadline = time.monotonic() + STOP_WAIT_S
        while child.is_running and time.monotonic() < deadline:  # noqa: ASYNC110 - a process sends no event
            await asyncio.sleep(POLL_S)
        if child.is_running:
            child.kill()
        # A removed node may have ended by itself just before the signal. Note that now, while it counts as removed.
        self.note_ends()
        self.on_change()
        return child.returncode

    async def command(self, node: str, *words: str) -> tuple[int, str]:
        """Run `raftstore WORDS` on a node's host. Returns the exit status and what was printed."""
        line = [sys.executable, "-m", "raftstore", *words, "--config", str(self.directory / "cluster.conf")]
        process = await asyncio.create_subprocess_exec(
            *dies_with_parent(),
            *in_namespace(self.hosts.namespace(node)),
            *(line if self.may_go_back else of_next_release(line)),
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=python_environment(),
        )
        try:
            async with asyncio.timeout(COMMAND_WAIT_S):
                output, _ = await process.communicate()
        except BaseException:
            process.kill()
            raise
        return process.returncode or 0, output.decode(errors="replace").strip()

    def wipe(self, node: str) -> None:
        """Empty the disk of a node that does not run."""
        if self.is_running(node):
            raise ClusterError(f"the disk of {node} cannot be wiped while the node runs")
        self.note_ends()
        self.lost_disks.add(node)
        self.damaged.discard(node)
        self.refused.pop(node, None)
        shutil.rmtree(self.data_dir(node), ignore_errors=True)

    def refuses(self, node: str) -> str | None:
        """Return what a node logged when it refused its damaged files, or None if it has not refused them."""
        self.note_ends()
        return self.refused.get(node)

    def rebuild(self, node: str) -> None:
        """Start a node that refused its files again with an empty disk, as an operator would."""
        why = self.refused[node]
        self.wipe(node)
        self.rebuilding.add(node)
        self.on_rebuild("fault", node, why)
        self.start(node)

    def note_serving(self, node: str) -> None:
        """Note that the node serves, so that it has again what was lost with its disk."""
        self.lost_disks.discard(node)
        if node in self.rebuilding:
            self.rebuilding.discard(node)
            self.on_rebuild("heal", node, "")

    def log_end(self, node: str) -> str:
        path = self.directory / f"{node}.log"
        return path.read_text(errors="replace")[-LOG_SHOWN_CHARS:] if path.exists() else "(no log)"

    # -- the network -------------------------------------------------------------------------------------------------

    async def cut(self, pairs: Collection[Pair]) -> None:
        """Cut exactly these directed pairs from now on. All other cuts end, except those of `isolate`."""
        self._asked_cuts = frozenset(pairs)
        await self._cut()

    async def isolate(self, node: str | None) -> None:
        """Cut one node off from all others until the next call, whatever else is cut meanwhile."""
        self._isolated = node
        await self._cut()

    async def _cut(self) -> None:
        around = {(a, b) for a in self.nodes for b in self.nodes if a != b and self._isolated in (a, b)}
        wanted = self._asked_cuts | around
        self.cuts &= wanted  # report links before they work again, and cuts only once they have taken effect
        self.on_change()
        await self.hosts.cut(wanted)
        self.cuts = wanted
        self.on_change()

    async def shape(self, shape: Shape) -> None:
        await self.hosts.shape(shape)

    def with_quorum(self) -> dict[str, bool]:
        """Return for each node whether it reaches a majority in both directions, directly or through another node.

        While a restored cluster grows, nobody knows how many votes are a majority, so each of its nodes may have one.
        """
        live = {node for node in self.nodes if self.is_running(node) and not self.is_paused(node)}
        reached = {node: self._reached(node, live) for node in live}
        leads = {node for node in live if 2 * len(reached[node]) > len(self.nodes)}
        return {node: node in live and (node in self.regrowing or bool(reached[node] & leads)) for node in self.nodes}

    def _reached(self, node: str, live: set[str]) -> set[str]:
        return {n for n in live if (node, n) not in self.cuts and (n, node) not in self.cuts}

    # -- what nodes say ----------------------------------------------------------------------------------------------

    def endpoint(self, node: str) -> str:
        return f"unix:{self.directory}/run/{node}.sock"

    @contextlib.contextmanager
    def patience(self, what: str) -> Iterator[Callable[[], bool]]:
        """Give a condition to a loop that waits for `what`. When time is up, it raises ClusterError with the logs."""
        deadline = time.monotonic() + READY_WAIT_S

        def goes_on() -> bool:
            if time.monotonic() < deadline:
                return True
            raise ClusterError(f"{what}: not within {READY_WAIT_S:g} s\n" + "\n".join(map(self.log_end, self.nodes)))

        yield goes_on

    async def status(self, node: str) -> Status | None:
        """Return the status that a node reports, or None if it does not answer."""
        if not self.is_running(node) or self.is_paused(node):
            return None
        async with Client(self.endpoint(node), timeout_s=CALL_TIMEOUT_S) as client:
            with contextlib.suppress(RaftstoreError):
                return await client.status()
        return None

    async def serves(self, node: str) -> bool:
        """Return whether a node serves and votes. If it had lost its disk, it has everything again."""
        return has_all(await self.status(node) or {})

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
        """Wait until all these nodes serve."""
        await self._wait_for(nodes, "serve", has_all)
        for node in nodes:
            self.note_serving(node)

    async def _wait_for(self, nodes: Sequence[str], what: str, holds: Callable[[Status], bool]) -> None:
        with self.patience(f"{', '.join(nodes)} to {what}") as goes_on:
            for node in nodes:
                while goes_on():
                    status = await self.status(node)
                    if status is not None and holds(status):
                        break
                    if not self.is_running(node):
                        raise ClusterError(f"{node} ended:\n{self.log_end(node)}")
                    await asyncio.sleep(POLL_S)

    async def leader(self) -> str | None:
        """Return the node that says that it leads a majority, or None."""
        for status in await asyncio.gather(*(self.status(node) for node in self.nodes)):
            if status is not None and status.get("role") == "leader" and status.get("quorum"):
                return str(status["node"])
        return None

    async def settled(self) -> None:
        """Wait until all nodes have applied the same entries."""
        with self.patience("the nodes to agree") as goes_on:
            while goes_on():
                statuses = await asyncio.gather(*(self.status(node) for node in self.nodes))
                found = {(s["chain_index"], s["chain_head"], s["event_seq"]) for s in statuses if s is not None}
                alike = None not in statuses and len(found) == 1
                if alike and all(s is not None and s["applied_index"] == s["commit_index"] for s in statuses):
                    return
                await asyncio.sleep(POLL_S)

    async def final(self, node: str) -> dict[str, Any]:
        """Return the last state of a node: its sessions, its audit events and the head of their hash chain."""
        async with Client(self.endpoint(node), timeout_s=CALL_TIMEOUT_S) as client:
            status = await client.status()
            sessions: list[SessionJson] = []
            while page := await client.list_sessions(limit=1_000, after=_last_id(sessions)):
                sessions += [session.as_dict() for session in page]
        return {
            "sessions": sessions,
            "events": audit_lines(self.data_dir(node) / "audit"),
            "head": status["chain_head"],
            "index": status["chain_index"],
            "event_seq": status["event_seq"],
        }

    def agree(self, finals: Mapping[str, Mapping[str, Any]]) -> bool:
        """Whether all last states are from the same point of the log, and the audit files hold all events until there.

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
    for path in sorted(directory.glob("audit-*.jsonl")):
        columns: list[str] = []
        for line in path.read_bytes().splitlines(keepends=True):
            if line.endswith(b"\n"):
                found = json.loads(line)
                if isinstance(found, list):  # an event; the header has said what its columns are
                    found = dict(zip(columns, found, strict=False))
                lines.append(found)
                columns = found.get("columns", columns)
    return lines
