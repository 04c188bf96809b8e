"""A cluster in a directory whose path is too long for a Unix socket."""

import asyncio
from pathlib import Path

import pytest

from raftstore.client import Client, Unreachable
from raftstore.config import ClusterConfig
from raftstore.errors import TransportError
from raftstore.node.http.server import AdminServer
from tests.support.fake_cluster import cli
from tests.support.fake_node import FakeNode


async def test_the_api_of_a_new_cluster_answers_in_a_deep_directory(tmp_path):
    """Only its user can open the socket, and a second process of the node does not remove it."""
    directory = tmp_path / ("deep" * 30) / "mycluster"
    assert cli("init", str(directory)).exit_code == 0
    node = FakeNode()
    node.config = ClusterConfig.load(directory / "cluster.conf")
    path = directory / "run" / "vpn-1.sock"
    async with Client(f"unix:{path}") as client:
        with pytest.raises(Unreachable):
            await client.status()
        async with AdminServer(node):
            assert path.stat().st_mode & 0o777 == 0o600
            with pytest.raises(TransportError, match="another process is listening on it"):
                await AdminServer(node).__aenter__()
            answers = await asyncio.gather(*(client.status() for _ in range(5)))
            assert [status["node"] for status in answers] == ["vpn-1"] * 5
        assert not path.exists()


async def test_a_client_follows_a_recreated_directory_and_closes_its_descriptor(tmp_path):
    directory = tmp_path / ("deep" * 30) / "mycluster"
    assert cli("init", str(directory)).exit_code == 0
    node = FakeNode()
    node.config = ClusterConfig.load(directory / "cluster.conf")

    def is_open(path):
        return any(link.resolve() == path for link in Path("/proc/self/fd").iterdir())

    async with Client(f"unix:{directory}/run/vpn-1.sock") as client:
        for former in ("first", "second"):
            async with AdminServer(node):
                assert (await client.status())["node"] == "vpn-1"
            (directory / "run").rename(directory / former)
            with pytest.raises(Unreachable, match="No such file"):
                await client.status()
    assert not is_open(directory / "first") and not is_open(directory / "second")
