"""A certificate without a role has full permissions in a cluster that descends from data format 1, and in no other."""

import shutil

import pytest

from tests.released.cluster import Cluster
from tests.released.releases import Release
from tests.released.roles import ALL, NODE, api_for, rights
from tests.released.trees import PRESENT

FORMAT_1 = Release("07bbe2d", needs_upgrade=True)
WITH_ROLES = Release("e376b77")


def rights_without_role(cluster):
    """Start the node with its API on a TCP port, and return what the holder of plain.pem may do there."""
    text, line = cluster.config.read_text(), f'id = "{NODE}"\n'
    cluster.config.write_text(text.replace(line, f'{line}api = "tcp:127.0.0.1:{cluster.base_port + 1}"\n'))
    socket, cluster.api[NODE] = cluster.api[NODE], api_for(cluster, "plain")
    cluster.start(PRESENT, NODE)
    cluster.wait_ready(NODE)
    found = rights(cluster, "plain")
    cluster.stop(NODE)
    cluster.config.write_text(text)
    cluster.api[NODE] = socket
    return found


@pytest.mark.parametrize(
    ("maker", "founder", "expected"),
    [(FORMAT_1, None, ALL), (FORMAT_1, WITH_ROLES, {"read"}), (WITH_ROLES, None, {"read"}), (None, None, {"read"})],
    ids=["old authority", "old authority, begun with roles", "authority with roles", "all of today"],
)
def test_a_cluster_that_starts_empty(maker, founder, expected, tree_of):
    with Cluster(tree_of(maker) if maker else PRESENT, "--nodes", 1) as cluster:
        cluster.run(tree_of(FORMAT_1), "cert", "client", "plain", ".")
        cluster.begin(tree_of(founder) if founder else PRESENT)
        cluster.stop(NODE)
        assert rights_without_role(cluster) == expected


def test_the_permissions_survive_a_recovery_and_a_restore(tree_of):
    """The CA is new, so only the conversion can account for the permissions."""
    released = tree_of(FORMAT_1)
    with Cluster(tree_of(WITH_ROLES), "--nodes", 1) as cluster:
        cluster.run(released, "cert", "client", "plain", ".")
        cluster.begin(released)
        cluster.stop(NODE)
        cluster.run(PRESENT, "upgrade")
        cluster.run(PRESENT, "recover", "--node", NODE, "--confirm", "the others are gone")
        assert rights_without_role(cluster) == ALL

        cluster.begin(PRESENT)
        cluster.run(PRESENT, "snapshot", "save", "saved.snap")
        cluster.stop(NODE)
        shutil.rmtree(cluster.directory / "data")
        cluster.run(PRESENT, "snapshot", "restore", "saved.snap", "--node", NODE)
        assert rights_without_role(cluster) == ALL
