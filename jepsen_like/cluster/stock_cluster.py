"""Runs a cluster of stock.py processes, and sends operations to them."""

import asyncio
import contextlib
import json
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.cluster.hosts import Hosts
from jepsen_like.workloads.base import Completion, Invocation
from raftstore.status import Status

CALL_TIMEOUT_S = 3.0
OLD_READS = (
    "The adapter for stock PySyncObj answers reads from the node's own copy of the data, as the documentation of the "
    "library shows, and that copy may be stale. Stale reads alone are therefore not a defect of the library."
)
CHECKERS = (
    "dual_owner",
    "versions",
    "linearizable",
    "leaders",
    "quorumless",
    "availability",
)  # the others need an audit trail


class StockProgram:
    """Plain PySyncObj as the program that runs as a node."""

    def write(self, directory: Path, nodes: Sequence[str], hosts: Hosts) -> None:
        table = {node: {"peer": hosts.peer(node), "bind": hosts.bind(node)} for node in nodes}
        (directory / "cluster.conf").write_text(json.dumps(table))

    def command(self, directory: Path, node: str, hosts: Hosts) -> list[str]:
        table = json.loads((directory / "cluster.conf").read_text())
        given = {"node": node, "nodes": table, "dir": str(directory), "udp": hosts.udp(node)}
        return [sys.executable, "-m", "jepsen_like.cluster.stock", json.dumps(given)]

    def parameters(self) -> dict[str, object]:
        timing = {"election_timeout_max_ms": 800, "lease_ttl_ms": 2_000, "op_timeout_ms": 1_500}
        remarks = {"linearizable": OLD_READS, "versions": OLD_READS}  # the other checkers do not use reads
        return {"policy": "deny", "remarks": remarks, **timing}


class StockCluster(FaultyCluster):
    """A cluster whose nodes run plain PySyncObj. They report less about themselves than raftstore nodes."""

    async def begin(self) -> None:
        """Do nothing, because these nodes need no bootstrap."""

    async def ask(self, node: str, asked: Mapping[str, Any]) -> dict[str, Any] | None:
        """Send a request to a node. Returns None if it does not respond."""
        if not self.is_running(node) or self.is_frozen(node):
            return None
        lines = Lines(self.endpoint(node))
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                return await lines.ask(asked)
        except OSError, TimeoutError, ValueError:
            return None
        finally:
            lines.close()

    async def status(self, node: str) -> Status | None:
        # A stock node reports only the keys that the harness reads.
        return cast("Status | None", await self.ask(node, {"f": "status"}))

    async def owned_epoch(self, node: str, key: str) -> int | None:
        return (await self.ask(node, {"f": "owns", "key": key}) or {}).get("epoch")

    def _are_alike(self, statuses: Sequence[Status]) -> bool:
        return len({status["applied_index"] for status in statuses}) == 1

    async def final(self, node: str) -> dict[str, Any]:
        return {"sessions": (await self.ask(node, {"f": "sessions"}) or {}).get("sessions", [])}

    def agree(self, finals: Mapping[str, Mapping[str, Any]]) -> bool:
        return True


class Lines:
    """One connection to a node. Supports one request at a time."""

    def __init__(self, endpoint: str) -> None:
        self._path = endpoint.removeprefix("unix:")
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None
        self.was_sent = False

    async def ask(self, asked: Mapping[str, Any]) -> dict[str, Any]:
        """Send a request and return the response. If there is none, this raises OSError or ValueError.

        `was_sent` then says whether the node may have received the request.
        """
        self.was_sent = False
        if self._reader is None or self._writer is None:
            self._reader, self._writer = await asyncio.open_unix_connection(self._path)
        self.was_sent = True
        self._writer.write(json.dumps(asked).encode() + b"\n")
        line = await self._reader.readline()
        if not line:
            raise ConnectionResetError("closed without an answer")
        answer: dict[str, Any] = json.loads(line)
        return answer

    def close(self) -> None:
        if self._writer is not None:
            self._writer.close()
        self._reader = self._writer = None


class StockCaller:
    """Sends the operations of one worker to nodes that run plain PySyncObj."""

    def __init__(self, endpoint: Callable[[str], str]) -> None:
        self._endpoint = endpoint
        self._lines: dict[str, Lines] = {}

    async def call(self, node: str, op: Invocation) -> Completion:
        lines = self._lines.setdefault(node, Lines(self._endpoint(node)))
        try:
            async with asyncio.timeout(CALL_TIMEOUT_S):
                answer = await lines.ask({"f": op.f, "key": op.key, "args": op.args})
        except (OSError, TimeoutError, ValueError) as problem:
            lines.close()
            is_open = lines.was_sent and not op.f.startswith("get")
            return Completion("info" if is_open else "fail", None, type(problem).__name__)
        return Completion(answer["type"], answer["value"], answer.get("error"))

    async def close(self) -> None:
        for lines in self._lines.values():
            with contextlib.suppress(OSError):
                lines.close()
