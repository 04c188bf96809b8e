"""A node that accepts a request and never answers holds up a command only while its answer could matter."""

import asyncio
import socket

import pytest

from raftstore.client import Client
from raftstore.manage import cluster as reaching
from tests.support.fake_node import first_map

FOREVER_S = 3_600.0


@pytest.fixture
def hang(cluster):
    """Return a function that replaces a node with a socket that is never read."""
    cluster.maps.append(first_map())
    with socket.socket(socket.AF_UNIX) as listener:

        def replace(node_id):
            cluster.stop(node_id)
            listener.bind(str(cluster.config.node(node_id).api.path))
            listener.listen()

        yield replace


def delay(monkeypatch, node_id, seconds):
    status = Client.status

    async def late(client):
        answer = await status(client)
        if answer["node"] == node_id:
            await asyncio.sleep(seconds)
        return answer

    monkeypatch.setattr(Client, "status", late)


@pytest.mark.parametrize("command", ["status", "member list", "session list", "config show", "leader transfer"])
def test_no_command_waits_out_a_node_that_the_cluster_has_lost(cluster, hang, monkeypatch, command):
    monkeypatch.setattr(reaching, "PROBE_TIMEOUT_S", FOREVER_S)
    monkeypatch.setattr(reaching.Cluster, "client", with_endless_timeout(reaching.Cluster.client))
    hang("vpn-2" if command == "leader transfer" else "vpn-1")
    cluster.gone.add("vpn-2" if command == "leader transfer" else "vpn-1")
    assert cluster.run(*command.split()).exit_code == (6 if command == "status" else 0)


def with_endless_timeout(client):
    return lambda cluster, node, timeout_s=None: client(cluster, node, FOREVER_S)


def test_status_says_why_it_stopped_waiting(cluster, hang):
    hang("vpn-3")
    cluster.gone.add("vpn-3")
    [remark] = [line for line in cluster.run("status").stdout.splitlines() if "does not answer" in line]
    assert "the other nodes have no connection to it" in remark and "--timeout" in remark


@pytest.mark.parametrize("has_majority", [True, False])
def test_a_slow_node_is_awaited_unless_a_majority_has_lost_it(cluster, monkeypatch, has_majority):
    """Without a majority, the first node to respond may be the one that is cut off."""
    cluster.maps.append(first_map())
    monkeypatch.setattr(reaching, "PROBE_TIMEOUT_S", FOREVER_S)
    monkeypatch.setattr(reaching, "GRACE_S", 0.0)
    monkeypatch.setattr(reaching, "GRACE_FACTOR", 0)
    if not has_majority:
        cluster.gone.add("vpn-3")
        cluster.nodes["vpn-1"].leader = cluster.nodes["vpn-2"].leader = None
    delay(monkeypatch, "vpn-3", 0.2)
    assert "vpn-3 does not answer" not in cluster.run("status").stdout


def test_the_timeout_option_waits_even_for_a_lost_node(cluster, monkeypatch):
    cluster.maps.append(first_map())
    cluster.gone.add("vpn-3")
    monkeypatch.setattr(reaching, "GRACE_S", 0.0)
    monkeypatch.setattr(reaching, "GRACE_FACTOR", 0)
    delay(monkeypatch, "vpn-3", 0.2)
    assert "vpn-3 does not answer" not in cluster.run("status", "--timeout", "30").stdout


def test_a_verdict_without_a_majority_warns_that_a_node_may_only_be_slow(cluster, hang):
    hang("vpn-2")
    cluster.stop("vpn-3")
    cluster.nodes["vpn-1"].leader = None
    verdict = cluster.run("status", "--timeout", "1").stdout.splitlines()[-1]
    assert "vpn-2" in verdict.partition("did not answer in time")[0] and "longer --timeout" in verdict
