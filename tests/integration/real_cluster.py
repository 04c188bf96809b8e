"""The cluster of real processes for the integration tests.

`LocalProcesses` starts, kills and freezes the processes. This file adds the operator's commands, access to the audit
files, and raw requests that the client would not send. Whatever a test does, no process and no file is left behind.
"""

import asyncio
import contextlib
import json
import shutil
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

import aiohttp

from raftstore.audit.lines import parse_line
from raftstore.audit.read import list_files
from raftstore.audit.verify import VerifyReport, compare, verify_files
from raftstore.client import Client
from raftstore.config import ClusterConfig
from raftstore.errors import RaftstoreError
from raftstore.testing.files import loopback_nodes, write_config
from raftstore.testing.processes import LocalProcesses
from tests.integration.real_waiting import WAIT_S, showing, until
from tests.support import prepared
from tests.support.effort import SMALL_STORAGE

STOP_TIMEOUT_S = 15.0
VERIFY_EVERY_S = 0.1  # Every poll rereads all audit files from the start.
SETTINGS = {
    "cluster": "itest",
    # Tests run in parallel, so a leader may have to wait for the CPU. That should not cost it the leadership.
    "timing": {"lease_ttl_ms": 2_000, "election_timeout_min_ms": 500, "election_timeout_max_ms": 1_000},
    "storage": SMALL_STORAGE,
}


class RealCluster(LocalProcesses):
    """`with RealCluster() as cluster:` starts `size` nodes and waits until all serve.

    Each test has its own event loop, so it asks for its clients with `connect`.
    """

    def __init__(self, size: int = 3, *, started: bool = True, **settings: Any) -> None:
        self._settings = {**SETTINGS, **settings}
        self._started = started
        super().__init__(size, **self._settings)

    def __enter__(self) -> Self:
        try:
            if self._started:
                self.start_new()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()

    # --- files ---------------------------------------------------------------------------------------------------
    @property
    def config_path(self) -> Path:
        return self.directory / "cluster.conf"

    def reconfigure(self, **changed: Any) -> None:
        """Change settings in cluster.conf itself. Nodes read them at their next start."""
        self._settings.update(changed)
        self.config = ClusterConfig.load(self.write_config("cluster.conf"))

    def write_config(self, file_name: str, *, added: Sequence[str] = (), **changed: Any) -> Path:
        """Write a copy of the configuration with other settings or more nodes, next to the original."""
        path = self.directory / file_name
        nodes = {node.id: {"peer": str(node.peer)} for node in self.config.nodes}
        write_config(path, {**nodes, **loopback_nodes(added)}, **{**self._settings, **changed})
        return path

    def add_table(self, node_id: str) -> str:
        """Add a [[node]] table and a certificate for an additional node, as an operator would. Returns its address."""
        address = loopback_nodes([node_id])[node_id]["peer"]
        with self.config_path.open("a") as file:
            file.write(f'\n[[node]]\nid = "{node_id}"\npeer = "{address}"\n')
        self.config = ClusterConfig.load(self.config_path)
        made = self.run("cert", "renew", node_id, "--config", str(self.config_path))
        assert made.returncode == 0, made.stderr
        return str(address)

    def data_dir(self, node_id: str) -> Path:
        return self.config.node(node_id).data_dir

    def wipe(self, node_id: str) -> None:
        """Delete the data directory of a node, as if it had lost its disk."""
        shutil.rmtree(self.data_dir(node_id))

    # --- processes -------------------------------------------------------------------------------------------------
    def start_new(self) -> None:
        """Start all nodes for the first time, bootstrap the cluster, and wait until all serve."""

        async def begin() -> None:
            await self.bootstrap()
            await self.wait_ready(*self.node_ids)

        self.start(*self.node_ids)
        asyncio.run(begin())

    def pid(self, node_id: str) -> int:
        return self.processes[node_id].pid

    def stop(self, node_id: str) -> int | None:
        """Stop the node with SIGTERM and return its exit status."""
        self.processes[node_id].terminate()
        return self.wait_exit(node_id)

    def wait_exit(self, node_id: str) -> int | None:
        return self.processes[node_id].wait(STOP_TIMEOUT_S)

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `raftstore ARGUMENTS` and wait for it to exit."""
        return prepared.run(arguments, WAIT_S)

    async def cli(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run `raftstore ARGUMENTS` with this cluster's configuration, without blocking the event loop."""
        return await asyncio.to_thread(self.run, *arguments, "--config", str(self.config_path))

    def refused_start(self, node_id: str, config: Path | None = None) -> str:
        """Start a node that must refuse to start, and return its error. It must be a single line."""
        done = self.run("run", "--node", node_id, "--config", str(config or self.config_path))
        said = [line for line in done.stderr.splitlines() if line.startswith("raftstore: ")]
        assert done.returncode == 1 and len(said) == 1, (done.returncode, done.stderr)
        assert "Traceback" not in done.stderr, done.stderr
        return said[0]

    def heal(self) -> None:
        """Make every node run, connect and serve again, whatever a failed test left behind."""
        self.thaw(*self.node_ids)
        self.start(*(node_id for node_id in self.node_ids if node_id not in self.running()))
        asyncio.run(self._heal_links())

    async def _heal_links(self) -> None:
        async with self.connect() as clients:
            for node_id in self.node_ids:
                await until(clients[node_id].status, f"{node_id} answers", error=showing(lambda n=node_id: self.log(n)))
                await clients[node_id].isolate([])
        await self.wait_ready(*self.node_ids)

    @contextlib.asynccontextmanager
    async def connect(self) -> AsyncIterator[dict[str, Client]]:
        """A client for each node. All are closed at the end."""
        async with contextlib.AsyncExitStack() as stack:
            yield {n: await stack.enter_async_context(self.client(n)) for n in self.node_ids}

    async def owned_epoch(self, node_id: str, session_id: str) -> int | None:
        """The epoch under which the node owns the session, or None if it does not own it or does not respond."""
        async with self.client(node_id) as client:
            with contextlib.suppress(RaftstoreError):
                return await client.owned_epoch(session_id)
        return None

    # --- audit ----------------------------------------------------------------------------------------------------
    def audit_reports(self) -> list[VerifyReport]:
        return [verify_files(list_files(self.config.node(n).audit_dir)) for n in self.node_ids]

    async def audit_settled(self) -> list[VerifyReport]:
        """Wait until the audit files hold every event that a node knows of, verify them, and return the reports.

        All nodes must run. Equal files are not enough: nodes write their events twice a second, so all files may lack
        the same events.
        """
        async with self.connect() as clients:
            known = max([(await client.status())["event_seq"] for client in clients.values()])

        async def settled() -> list[VerifyReport] | None:
            reports = await asyncio.to_thread(self.audit_reports)
            if len({r.last for r in reports}) > 1 or reports[0].last < known or any(r.unfinished for r in reports):
                return None
            return reports

        reports: list[VerifyReport] = await until(settled, "the audit files hold every event", poll_s=VERIFY_EVERY_S)
        assert [r.problems for r in reports] == [[]] * len(reports)
        assert compare(reports) == []
        return reports

    def audit_events(self, node_id: str, session_id: str) -> list[dict[str, Any]]:
        """The events of a session, from the files of a node."""
        lines = (line for path in list_files(self.config.node(node_id).audit_dir) for line in _lines(path))
        return [event for event in lines if event.get("session_id") == session_id]

    def audit_history(self, node_id: str, session_id: str) -> list[tuple[str, int, int]]:
        """The (owner, epoch, version) after each transition of a session, from a node's files, without refusals."""
        events = self.audit_events(node_id, session_id)
        return [(e["owner"], e["epoch"], e["state_version"]) for e in events if e["event"] != "Refused"]

    # --- raw requests ---------------------------------------------------------------------------------------------
    @contextlib.asynccontextmanager
    async def http(self, node_id: str, connections: int = 0) -> AsyncIterator[aiohttp.ClientSession]:
        """Plain HTTP to a node's socket, for requests that the client would not send."""
        connector = aiohttp.UnixConnector(f"{self.directory}/run/{node_id}.sock", limit=connections)
        async with aiohttp.ClientSession("http://node", connector=connector) as http:
            yield http

    def ask_ahead(
        self, node_id: str, method: str, path: str, body: dict[str, Any] | None = None
    ) -> Callable[[], tuple[int, dict[str, Any]]]:
        """Write a request into a node's socket, even if the node is frozen. Calling the result waits for the answer."""
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        sock.settimeout(WAIT_S)
        sock.connect(f"{self.directory}/run/{node_id}.sock")
        data = b"" if body is None else json.dumps(body).encode()
        head = f"{method} {path} HTTP/1.1\r\nHost: n\r\nConnection: close\r\nContent-Length: {len(data)}\r\n\r\n"
        sock.sendall(head.encode() + data)

        def answer() -> tuple[int, dict[str, Any]]:
            with sock, sock.makefile("rb") as reader:
                said, _, answered = reader.read().partition(b"\r\n\r\n")
            return int(said.split()[1]), json.loads(answered)

        return answer


def _lines(path: Path) -> Iterator[dict[str, Any]]:
    for line in path.read_bytes().splitlines(keepends=True):
        fields = parse_line(line)
        if fields is not None:
            yield fields
