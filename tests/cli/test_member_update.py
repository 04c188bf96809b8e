"""`raftstore member update` keeps cluster.conf in sync, and `config check` reports what is left to do."""

import pytest

from raftstore.config import Address, ClusterConfig
from raftstore.manage import Cluster
from raftstore.manage.members.changed_node import plan_change, write_change
from tests.support.fake_cluster import CONFIG, cli
from tests.support.fake_node import first_map

NEW = "127.0.0.9:7409"


@pytest.fixture
def begun(cluster):
    """The fake nodes, with a CA and certificates for their addresses."""
    cluster.maps.append(first_map())
    cluster.path.unlink()
    assert cli("init", str(cluster.path.parent), "--cluster", "test").exit_code == 0
    cluster.path.write_text(CONFIG)
    return cluster


def test_following_the_printed_steps_moves_a_node(begun):
    assert begun.run("config", "check").stderr == ""
    moved = begun.run("member", "update", "vpn-2", "--address", NEW)
    assert "raftstore cert renew vpn-2" in moved.stdout
    assert begun.path.read_text() == CONFIG.replace("127.0.0.1:7402", NEW)
    checked = begun.run("config", "check")
    assert checked.exit_code == 0
    assert "vpn-2.pem does not name 127.0.0.9" in checked.stderr and "raftstore cert renew vpn-2" in checked.stderr
    begun.run("cert", "renew", "vpn-2")
    assert begun.run("config", "check").stderr == ""

    begun.path.write_text(CONFIG)  # as on another machine, or after an interruption
    assert f"vpn-2 has the address {NEW}, and not 127.0.0.1:7402" in begun.run("config", "check").stderr
    again = begun.run("member", "update", "vpn-2", "--address", NEW)
    assert (again.exit_code, "cert renew" in again.stdout, len(begun.maps)) == (0, False, 2)
    assert NEW in begun.path.read_text()


def test_a_change_that_would_break_cluster_conf_is_refused(begun):
    refused = begun.run("member", "update", "vpn-2", "--address", "127.0.0.1:7401")
    assert (refused.exit_code, len(begun.maps), begun.path.read_text()) == (2, 1, CONFIG)


def test_a_change_that_the_cluster_refuses_leaves_the_file_unchanged(begun):
    begun.nodes["vpn-1"].refusals = ["no"]
    assert begun.run("member", "update", "vpn-2", "--address", NEW).exit_code == 1
    assert begun.path.read_text() == CONFIG


def changed(file, weight=None):
    cluster = Cluster(file)
    return write_change(cluster, plan_change(cluster, "a", Address("10.0.0.9", 7409), weight))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "cp1252"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_only_the_values_change_in_the_file(tmp_path, encoding, newline):
    lines = ['cluster = "c"', "[[node]]", '  id = "a"', '  peer = "{}"  # Zürich', 'api="tcp:{}:7500"', 'bind = "{}"']
    before = newline.join(lines).format("10.0.0.1:7400", "10.0.0.1", "0.0.0.0:7400")
    lines.insert(3, "weight = 3")
    after = newline.join(lines).format("10.0.0.9:7409", "10.0.0.9", "0.0.0.0:7409")
    file = tmp_path / "cluster.conf"
    file.write_bytes(before.encode(encoding))
    assert "is updated too" in changed(file, weight=3)
    assert file.read_bytes() == after.encode(encoding)


def test_an_api_on_another_host_is_left_unchanged(tmp_path):
    file = tmp_path / "cluster.conf"
    file.write_text('cluster = "c"\n[[node]]\nid = "a"\npeer = "10.0.0.1:7400"\napi = "tcp:0.0.0.0:7500"\n')
    changed(file)
    node = ClusterConfig.load(file).node("a")
    assert (str(node.peer), str(node.api)) == ("10.0.0.9:7409", "tcp:0.0.0.0:7500")


@pytest.mark.parametrize("nodes", ['node = [{id = "a", peer = "h:1"}]', '[[node]]\nid = "a"\npeer = """\nh:1"""'])
def test_a_table_that_cannot_be_changed_safely_becomes_a_manual_step(tmp_path, nodes):
    file = tmp_path / "cluster.conf"
    file.write_text(text := f'cluster = "c"\n{nodes}\n')
    assert changed(file) == f'Write this into its [[node]] table in {file}: peer = "10.0.0.9:7409".'
    assert file.read_text() == text


@pytest.mark.parametrize(("before", "after"), [("10.0.0.1", "10.0.0.9"), ("0.0.0.0", "0.0.0.0")])
def test_api_bind_follows_only_if_it_had_the_old_host(tmp_path, before, after):
    file = tmp_path / "cluster.conf"
    table = f'id = "a"\npeer = "10.0.0.1:7400"\napi = "tcp:a.example:443"\napi_bind = "{before}:7500"\n'
    file.write_text(f'cluster = "c"\n[[node]]\n{table}')
    changed(file)
    assert ClusterConfig.load(file).node("a").api_bind == Address(after, 7500)
