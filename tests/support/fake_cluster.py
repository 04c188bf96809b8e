"""A cluster of fake nodes behind real API servers, which run in another thread, and the command line to query them."""

import asyncio
import json
import threading
from collections.abc import Callable, Coroutine, Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftstore.cli.main import main
from raftstore.config import ClusterConfig
from raftstore.node.http.server import AdminServer
from tests.support.fake_node import FakeNode

WAIT_S = 30.0
CONFIG = "".join(
    [
        'cluster = "test"\n',
        *(f'[[node]]\nid = "vpn-{i}"\npeer = "127.0.0.1:{7400 + i}"\napi = "unix:{i}.sock"\n' for i in (1, 2, 3)),
    ]
)


class FakeCluster:
    """Three nodes that a test can start and stop one by one."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "cluster.conf"
        self.path.write_text(CONFIG)
        self.config = ClusterConfig.load(self.path)
        self.nodes = {name: FakeNode(name) for name in self.config.node_ids}
        self.maps = self.nodes["vpn-1"].maps
        self.gone = self.nodes["vpn-1"].gone
        for node in self.nodes.values():
            node.config = self.config
            node.maps, node.gone = self.maps, self.gone
        self.servers: dict[str, AdminServer] = {}
        self.loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()

    def on_loop(self, work: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(work, self.loop).result(WAIT_S)

    def call(self, function: Callable[[], Any]) -> Any:
        """Run a function in the thread of the nodes."""

        async def work() -> Any:
            return function()

        return self.on_loop(work())

    def start(self, *names: str) -> None:
        for name in names or self.nodes:
            server = AdminServer(self.nodes[name])
            self.on_loop(server.start())
            self.servers[name] = server

    def stop(self, *names: str) -> None:
        for name in names or list(self.servers):
            self.on_loop(self.servers.pop(name).stop())

    def close(self) -> None:
        self.stop()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(WAIT_S)
        self.loop.close()

    def run(self, *arguments: str) -> Result:
        """Run `raftstore ARGUMENTS` with this cluster's configuration."""
        return cli(*arguments, "--config", str(self.path))

    def json(self, *arguments: str) -> Any:
        result = self.run(*arguments, "-o", "json")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)


def cli(*arguments: str) -> Result:
    """Run `raftstore ARGUMENTS`. The test fails if the command exits with a traceback."""
    result = CliRunner().invoke(main, list(arguments), prog_name="raftstore")
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    return result


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[FakeCluster]:
    """Three running nodes; vpn-1 leads."""
    fake = FakeCluster(tmp_path)
    fake.start()
    yield fake
    fake.close()
