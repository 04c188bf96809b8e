"""Commands in the operator's directory reach an installed node whose API is a Unix socket, as that of a single node is.

The socket's path is relative to cluster.conf, and the node reads another copy of that file.
"""

import pytest

from raftstore.config import ClusterConfig
from raftstore.install import read_bundle
from raftstore.manage import Cluster
from raftstore.manage.views import Unanswered
from raftstore.node.http.server import AdminServer
from raftstore.storage import identity
from tests.support.fake_cluster import cli
from tests.support.fake_node import FakeNode

PEER = "192.0.2.1"  # Commands use only the Unix socket, so nothing is sent to this address.


def init(directory):
    assert cli("init", str(directory), "--nodes", "1", "--host", PEER).exit_code == 0
    return directory / "cluster.conf"


@pytest.fixture
def path(tmp_path):
    return init(tmp_path / "gw")


@pytest.fixture
async def start(host, monkeypatch):
    """A function that starts a node's API from a cluster.conf, which it first installs if it is given a bundle."""
    monkeypatch.setattr("raftstore.manage.installed_node.SYSTEM_CONFIG", host.machine.config_path)
    servers = []

    async def start(file):
        if file.suffix == ".bundle":
            host.install(read_bundle(file))
            file = host.machine.config_path
        node = FakeNode("vpn-1")
        node.config = ClusterConfig.load(file)
        node.extra_status = {"data_dir": str(file.parent)}
        servers.append(AdminServer(node))
        await servers[-1].start()

    yield start
    for server in servers:
        await server.stop()


async def answering(cluster):
    """Return the directory of the node that answers, or None."""
    view = await cluster.status_of(cluster.config.node("vpn-1"))
    return None if isinstance(view, Unanswered) else view["data_dir"]


async def test_a_waiting_command_finds_the_node_once_it_is_installed(path, host, start):
    cluster = Cluster(path)
    assert await answering(cluster) is None
    await start(path.with_name("vpn-1.bundle"))
    assert await answering(cluster) == str(host.etc)


async def test_an_error_names_the_socket_of_the_installed_node(path, host, start):
    host.install(read_bundle(path.with_name("vpn-1.bundle")))
    views = await Cluster(path).ask_all()
    assert views["vpn-1"].reason.endswith(f"at the socket {host.etc}/run/vpn-1.sock")


async def test_the_node_is_found_while_the_ca_is_replaced(path, host, start, tmp_path):
    await start(path.with_name("vpn-1.bundle"))
    new_ca = init(tmp_path / "other").with_name("ca.pem").read_text()
    path.with_name("ca.pem").write_text(new_ca + path.with_name("ca.pem").read_text())
    assert await answering(Cluster(path)) == str(host.etc)


async def test_a_node_that_runs_in_the_directory_comes_first(path, start):
    await start(path.with_name("vpn-1.bundle"))
    await start(path)
    assert await answering(Cluster(path)) == str(path.parent)


async def test_another_cluster_with_the_same_names_is_not_asked(path, start, tmp_path):
    await start(init(tmp_path / "other").with_name("vpn-1.bundle"))
    assert await answering(Cluster(path)) is None


async def test_a_copy_with_another_address_does_not_reach_the_installed_node(path, start):
    """Such a copy may be for trying out a restore."""
    await start(path.with_name("vpn-1.bundle"))
    path.write_text(path.read_text().replace(PEER, "192.0.2.2"))
    assert await answering(Cluster(path)) is None


async def test_a_copy_with_data_of_its_own_does_not_reach_the_installed_node(path, start):
    """Its own node is only stopped, and a command that is meant for it must not change the installed one."""
    await start(path.with_name("vpn-1.bundle"))
    data_dir = ClusterConfig.load(path).node("vpn-1").data_dir
    (data_dir / identity.FILE_NAME).touch()
    assert await answering(Cluster(path)) is None
