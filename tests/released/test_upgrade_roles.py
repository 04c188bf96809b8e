"""The certificates of data format 1 have no role, so the operator of a converted cluster has to replace them."""

import pytest

from tests.released.cluster import Cluster
from tests.released.releases import FORMAT_1
from tests.released.roles import ALL, NODE, NOTHING, api_for, rights
from tests.released.trees import PRESENT


@pytest.fixture
def converted(tree_of):
    """A stopped and converted node with its API on a TCP port, a session, and the certificates of that release."""
    released = tree_of(FORMAT_1)
    with Cluster(released, "--nodes", 1) as cluster:
        line = f'id = "{NODE}"\n'
        api = f'api = "tcp:127.0.0.1:{cluster.base_port + 1}"\n'
        cluster.config.write_text(cluster.config.read_text().replace(line, line + api))
        cluster.run(released, "cert", "client", "plain", ".")
        cluster.api[NODE] = api_for(cluster, NODE)
        cluster.begin(released)
        cluster.run(released, "session", "create", "alice")
        cluster.stop(NODE)
        assert "raftstore cert renew operator" in cluster.run(PRESENT, "upgrade")
        yield cluster


def start(cluster):
    """Start the node. It is polled with its own certificate, which keeps its rights."""
    cluster.start(PRESENT, NODE)
    cluster.wait_ready(NODE)


def test_the_operator_gets_a_role_while_no_node_runs(converted):
    converted.run(PRESENT, "cert", "renew", "operator")
    start(converted)
    found = {holder: rights(converted, holder) for holder in ("operator", "plain", NODE)}
    assert found == {"operator": ALL, "plain": NOTHING, NODE: {"read", "steer"}}


def test_a_refused_operator_is_told_a_command_that_works(converted):
    start(converted)
    for command in ("status", "session list", "session get alice", "member list", "audit tail", "snapshot save a.snap"):
        ended = PRESENT.raftstore(*command.split(), cwd=converted.directory)
        assert ended.returncode == 1, command
        assert "'raftstore cert renew operator' replaces operator.pem" in ended.stderr, command

    converted.run(PRESENT, "cert", "client", "plain", "new", "--role", "read")
    converted.run(PRESENT, "cert", "renew", "operator")
    assert (rights(converted, "operator"), rights(converted, "new/plain")) == (ALL, {"read"})
    assert "alice" in converted.run(PRESENT, "session", "list")
