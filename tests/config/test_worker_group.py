"""`worker_group`, and the paths of the sockets for workers."""

import os
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from raftstore import Binding, Node, WorkerHost
from raftstore.config import ClusterConfig
from raftstore.errors import ConfigError
from raftstore.install import places
from raftstore.testing.files import loopback_nodes, write_config
from tests.config.scenes import config, problem_of, three_nodes
from tests.support.fake_cluster import cli


def nodes(*tables):
    return [{"id": f"vpn-{i}", "peer": f"h:{i}", **table} for i, table in enumerate(tables, 1)]


@pytest.mark.parametrize(
    ("group", "table", "path"),
    [
        ("", {}, "run/vpn-1.sock"),
        ("", {"api": "unix:api.sock"}, "api.sock"),
        ("", {"api": "tcp:h:9"}, "run/vpn-1.sock"),
        ("www-data", {}, "run-workers/vpn-1.sock"),
        ("33", {"api": "tcp:h:9"}, "run-workers/vpn-1.sock"),
        ("www-data", {"role": "witness"}, "run/vpn-1.sock"),
    ],
)
def test_each_node_names_its_socket_for_workers(group, table, path):
    assert config(worker_group=group, node=nodes(table, {})).nodes[0].worker_socket == Path("/etc/raftstore", path)


@pytest.mark.parametrize(
    ("group", "table", "path"),
    [
        ("", {}, "/run/vpn/run/vpn-1.sock"),
        ("", {"api": "tcp:h:9"}, "/run/vpn/run/vpn-1.sock"),
        ("app", {"api": "tcp:h:9"}, "/run/vpn/run-workers/vpn-1.sock"),
        ("", {"api": "unix:api.sock"}, "/etc/raftstore/api.sock"),
    ],
)
def test_socket_dir_moves_the_sockets_that_the_file_does_not_name(group, table, path):
    made = config(socket_dir="/run/vpn", worker_group=group, node=nodes(table, {}))
    assert made.nodes[0].worker_socket == Path(path)


def test_socket_dir_is_a_path_of_each_node_that_install_checks():
    assert "socket_dir" in problem_of(three_nodes() | {"socket_dir": 7})
    with pytest.raises(ConfigError, match="each node has its own"):
        config().check_settings({"socket_dir": "/run/vpn"})
    made = config(socket_dir="/usr/lib", node=nodes({"api": "tcp:h:9"}))
    assert places.paths_of(made, made.nodes[0])["socket_dir"] == Path("/usr/lib")


async def test_workers_get_their_socket_below_a_socket_dir_that_did_not_exist(tmp_path):
    (tmp_path / "read-only").mkdir()
    keys = {"socket_dir": str(tmp_path / "new/sockets"), "worker_group": str(os.getegid())}
    made = write_config(tmp_path / "read-only/cluster.conf", loopback_nodes(["vpn-1"]), **keys)
    async with AsyncExitStack() as stack:
        node = Node(made, "vpn-1", insecure=True)
        stack.push_async_callback(node.stop)
        await node.start(wait_ms=None)
        await node.bootstrap()
        await node.wait_ready(30_000)
        host = await stack.enter_async_context(WorkerHost(tmp_path / "new/sockets/run-workers/vpn-1.sock"))
        assert await host.login("alice", binding=Binding("t", "udp", "198.51.100.7:1"))
    assert not list((tmp_path / "read-only").glob("run*"))


async def test_the_group_can_enter_a_socket_dir_that_the_node_creates_under_the_units_umask(tmp_path):
    """A directory in /run is gone after each boot."""
    sockets = tmp_path / "new/sockets"
    keys = {"socket_dir": str(sockets), "worker_group": str(os.getegid())}
    made = write_config(tmp_path / "cluster.conf", loopback_nodes(["vpn-1"]), **keys)
    async with AsyncExitStack() as stack:
        stack.callback(os.umask, os.umask(0o077))
        node = Node(made, "vpn-1", insecure=True)
        stack.push_async_callback(node.stop)
        await node.start(wait_ms=None)
        modes = [path.stat().st_mode & 0o777 for path in (sockets.parent, sockets, sockets / "run-workers")]
        assert modes == [0o755, 0o711, 0o711]
        assert (sockets / "run").stat().st_mode & 0o777 == 0o700


def test_a_socket_for_workers_never_takes_the_path_of_an_api():
    node = config(node=nodes({"api": "tcp:h:9"}, {"api": "unix:run/vpn-1.sock"})).nodes[0]
    assert node.local_socket is None
    with pytest.raises(ConfigError, match="another node's api"):
        _ = node.worker_socket
    clash = {"worker_group": "app", "node": nodes({"api": "unix:run-workers/vpn-1.sock"})}
    assert "is the api of a node" in problem_of(three_nodes() | clash)


@pytest.mark.parametrize("group", [33, True, ["app"], "app,web", "app web", "app:app", "-1", "app\n", "4294967295"])
def test_anything_but_one_group_is_refused(group):
    assert "one group in quotes" in problem_of(three_nodes() | {"worker_group": group})


def test_the_key_is_no_setting_of_a_node_or_of_the_cluster_map():
    assert "belongs at the top" in problem_of(three_nodes() | {"node": nodes({"worker_group": "app"})})
    assert config(worker_group="app").settings() == config().settings()
    with pytest.raises(ConfigError, match=r"Change it in cluster\.conf"):
        config().check_settings({"worker_group": "app"})


def test_init_writes_the_key_only_when_asked(tmp_path):
    """Release 0.4.0 refuses it."""
    assert cli("init", str(tmp_path / "plain")).exit_code == 0
    assert "worker_group" not in (tmp_path / "plain/cluster.conf").read_text()
    assert cli("init", str(tmp_path / "asked"), "--worker-group", "app", "--timing", "busy").exit_code == 0
    assert ClusterConfig.load(tmp_path / "asked/cluster.conf").worker_group == "app"
