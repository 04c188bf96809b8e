"""Starts caller processes, and sends them requests: one JSON line to stdin, and one back from stdout.

`host.py` runs inside. A process exits when its stdin is closed.
"""

import asyncio
import json
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import jepsen_like
from jepsen_like.cluster.installation import Installation
from raftstore.errors import RaftstoreError
from raftstore.testing.processes import ProcessCluster

ANSWER_TIMEOUT_S = 60.0
LINE_BYTES_MAX = 1 << 22
LOG_END_CHARACTERS = 1_500


class BenchFailed(RaftstoreError):  # noqa: N818 - says what happened
    """A benchmark process exited, or did not answer in time."""


class CallerProcesses(ProcessCluster):
    """One caller process per node. `targets` gives the target that each node's callers use."""

    def __init__(self, directory: Path, targets: Mapping[str, Mapping[str, Any]]) -> None:
        super().__init__(targets, directory)
        self._targets = targets
        self._python = [sys.executable]
        self._environment: dict[str, str] = {}
        self._readers: dict[str, asyncio.StreamReader] = {}
        self._writers: dict[str, asyncio.StreamWriter] = {}

    def use(self, installation: Installation) -> None:
        """Make the processes import raftstore from that installation, but the callers from this one."""
        only_callers = self.directory / "callers"
        if not only_callers.exists():  # Nodes and their workers may share a directory.
            only_callers.mkdir()
            (only_callers / jepsen_like.__name__).symlink_to(Path(jepsen_like.__file__).parent)
        self._python = [installation.python, "-P"]
        self._environment = {"PYTHONPATH": str(only_callers)}

    def log_path(self, node_id: str) -> Path:
        return self.directory / f"{node_id}-callers.log"

    async def start(self, node: str) -> None:
        """Start or restart a node's process. Call `answer` next, because the process reports when it is ready."""
        if node in self._writers:
            self._writers[node].close()
        ours, theirs = socket.socketpair()
        with theirs:
            self._readers[node], self._writers[node] = await asyncio.open_connection(sock=ours, limit=LINE_BYTES_MAX)
            command = [*self._python, "-m", "jepsen_like.bench.host", json.dumps(self._targets[node])]
            self.start_process(node, command, self._environment, talk=theirs)

    async def answer(self, node: str, within_s: float = ANSWER_TIMEOUT_S) -> dict[str, Any]:
        """Return the next answer. Raises BenchFailed, with the end of the log, if there is none in time."""
        try:
            # asyncio.wait_for could lose a cancellation that arrives at the same time as the answer.
            async with asyncio.timeout(within_s):
                line = await self._readers[node].readline()
        except TimeoutError, ConnectionError:  # The second comes from a process that exited with an unread request.
            line = b""
        if not line:
            end = self.log(node)[-LOG_END_CHARACTERS:]
            raise BenchFailed(f"{node}'s callers did not respond. Their log ends with:\n{end}")
        found: dict[str, Any] = json.loads(line)
        return found

    async def ask(self, node: str, do: str, *, within_s: float = ANSWER_TIMEOUT_S, **arguments: Any) -> dict[str, Any]:
        """Send a request, and return its answer. `do` names the request."""
        self._writers[node].write(json.dumps({"do": do, **arguments}).encode() + b"\n")
        return await self.answer(node, within_s)

    def close(self) -> None:
        """Kill all processes, and wait until they have exited."""
        self.kill(*self.processes)
        for writer in self._writers.values():
            writer.close()
