"""`raftstore partition` cuts a node off from its peers, and heals the cut."""

import json

import pytest

from raftstore.node.http.server import AdminServer
from tests.support.statuses import peer_status


@pytest.fixture
def node(cluster):
    """vpn-1, restarted as with --debug-faults."""
    cluster.stop("vpn-1")
    server = cluster.servers["vpn-1"] = AdminServer(cluster.nodes["vpn-1"], debug_faults=True)
    cluster.on_loop(server.start())
    return cluster.nodes["vpn-1"]


def test_the_node_is_cut_off_from_all_its_peers(cluster, node):
    result = cluster.run("partition", "--node", "vpn-1")
    assert (result.exit_code, result.stdout) == (0, "vpn-1 is cut off from vpn-2 and vpn-3\n")
    assert node.isolated == ["vpn-2", "vpn-3"]


def test_a_peer_that_the_local_file_lacks_is_included(cluster, node):
    node.extra_status = {"peers": [peer_status(name) for name in ("vpn-2", "vpn-3", "vpn-4")]}
    assert cluster.json("partition", "--node", "vpn-1") == {"outcome": "isolated", "peers": ["vpn-2", "vpn-3", "vpn-4"]}


def test_heal_clears_the_cut(cluster, node):
    cluster.run("partition", "--node", "vpn-1")
    result = cluster.run("partition", "--node", "vpn-1", "--heal")
    assert (result.exit_code, result.stdout) == (0, "vpn-1 may connect to its peers again\n")
    assert node.isolated == []


@pytest.mark.parametrize("more", [(), ("--heal",)])
def test_a_node_without_the_flag_gets_the_command_that_starts_it(cluster, more):
    result = cluster.run("partition", "--node", "vpn-1", "-o", "json", *more)
    assert (result.exit_code, json.loads(result.stdout)["outcome"]) == (1, "refused")
    assert "`raftstore run --debug-faults --node vpn-1`" in result.stderr
    assert cluster.nodes["vpn-1"].isolated is None


def test_a_node_without_peers_is_not_reported_as_cut_off(cluster, node):
    node.extra_status = {"peers": []}
    result = cluster.run("partition", "--node", "vpn-1")
    assert (result.exit_code, node.isolated) == (1, None)
    assert "vpn-1 has no peers" in result.stderr


@pytest.mark.parametrize(("arguments", "named"), [((), "--node"), (("--node", "vpn-9"), "vpn-9")])
def test_the_command_never_picks_a_node_itself(cluster, node, arguments, named):
    result = cluster.run("partition", *arguments)
    assert (result.exit_code, node.isolated) == (2, None)
    assert named in result.stderr
