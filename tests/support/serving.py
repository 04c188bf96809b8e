"""A real API server in front of a fake node, and simple ways to send it requests."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import uvloop

from raftstore.config import ApiEndpoint, ClusterConfig
from raftstore.node.http.server import AdminServer
from raftstore.transport.certs import GATEWAY, METRICS, OPERATOR, READ, create_ca, issue_client, issue_node
from raftstore.transport.tls import TlsContexts, TlsFiles
from tests.support.fake_node import FakeNode

WAIT_S = 30.0  # Upper bound on any wait. It is generous, because machines are shared.


class Api(AdminServer):
    """The API of a fake node at any endpoint, including an ephemeral port, which cluster.conf cannot request."""

    def __init__(
        self,
        node: FakeNode,
        endpoint: ApiEndpoint,
        tls: TlsContexts | None = None,
        *,
        connections_max: int = 1_024,
        strangers_max: int = 16_384,
        debug_faults: bool = False,
    ) -> None:
        config = ClusterConfig.from_dict({"cluster": "test", "node": [{"id": node.node_id, "peer": "127.0.0.1:7401"}]})
        limits, table = config.limits, config.node(node.node_id)
        node.config = replace(
            config, limits=replace(limits, api_connections_max=connections_max), nodes=(replace(table, api=endpoint),)
        )
        node.certificates = tls
        super().__init__(node, debug_faults=debug_faults)
        allowed = self._listener._limits
        self._listener._limits = replace(allowed, strangers_max=min(strangers_max, allowed.strangers_max))

    @property
    def port(self) -> int:
        """The port on which the API listens."""
        return self._listener.bind.port

    @property
    def connections(self) -> int:
        """How many callers currently hold a slot."""
        return len(self._slots.taken)


@dataclass
class Served:
    node: FakeNode
    server: Api
    http: aiohttp.ClientSession
    path: Path

    async def call(
        self, method: str, path: str, body: Any = None, *, raw: bytes | None = None, **options: Any
    ) -> tuple[int, Any]:
        """The status and JSON of one request. Sends `body` as JSON, or the bytes `raw` as they are."""
        data = raw if raw is not None or body is None else json.dumps(body).encode()
        async with self.http.request(method, f"http://node{path}", data=data, **options) as response:
            return response.status, json.loads(await response.read())

    async def text(self, path: str) -> tuple[int, str]:
        async with self.http.get(f"http://node{path}") as response:
            return response.status, await response.text()

    async def raw(self, request: bytes) -> bytes:
        """Send these bytes and return the first bytes of the answer, or none if the server closed."""
        reader, writer = await asyncio.open_unix_connection(str(self.path))
        try:
            writer.write(request)
            return await asyncio.wait_for(reader.read(65_536), WAIT_S)
        finally:
            writer.close()


@asynccontextmanager
async def serving(directory: Path, node: FakeNode | None = None, **options: Any) -> AsyncIterator[Served]:
    """Serve `node` on a Unix socket in `directory`."""
    node = node if node is not None else FakeNode()
    path = directory / "api.sock"
    async with Api(node, ApiEndpoint("unix", path, None), **options) as server:
        connector = aiohttp.UnixConnector(str(path), limit=0)
        async with aiohttp.ClientSession(connector=connector) as http:
            yield Served(node, server, http, path)


class Pki:
    """Certificates of a node, of a user with each role, and of a user from another CA with the same name."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ca = create_ca("test")
        self.foreign = create_ca("test")
        for name, issued in (
            ("ca", self.ca),
            ("vpn-1", issue_node(self.ca, "test", "vpn-1", ["127.0.0.1"])),
            ("operator", issue_client(self.ca, "test", "operator", OPERATOR)),
            ("gateway", issue_client(self.ca, "test", "gateway", GATEWAY, "vpn-1")),
            ("neighbour", issue_client(self.ca, "test", "neighbour", GATEWAY, "vpn-2")),
            ("reader", issue_client(self.ca, "test", "reader", READ)),
            ("scraper", issue_client(self.ca, "test", "scraper", METRICS)),
            ("stranger", issue_client(self.foreign, "test", "operator", OPERATOR)),
            ("foreign", self.foreign),
        ):
            issued.write(directory / f"{name}.pem", directory / f"{name}.key")

    def files(self, name: str, ca: str = "ca") -> TlsFiles:
        at = self.directory
        return TlsFiles(at / f"{ca}.pem", at / f"{name}.pem", at / f"{name}.key")

    def server(self) -> TlsContexts:
        """What the API of vpn-1 needs to serve a TCP port."""
        return TlsContexts(self.files("vpn-1"), "test", "vpn-1")


LOOPS = [
    pytest.param(asyncio.new_event_loop, id="asyncio"),
    pytest.param(uvloop.new_event_loop, id="uvloop", marks=pytest.mark.real_clock),  # the one that nodes use
]


def run_on(loop_factory: Callable[[], asyncio.AbstractEventLoop], work: Coroutine[Any, Any, None]) -> None:
    """Like `asyncio.run`, but on a loop from this factory."""
    with asyncio.Runner(loop_factory=loop_factory) as runner:
        runner.run(work)
