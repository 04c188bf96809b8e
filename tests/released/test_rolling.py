"""A serving cluster of a release is upgraded to this checkout node by node, and loses nothing.

Then it raises its level. If it already has the highest one, a node is rolled back instead.
"""

import pytest

from raftstore.members import LEVEL_MAX
from tests.released import audit_files
from tests.released.api import until
from tests.released.cluster import Cluster
from tests.released.load import Load, check_nothing_lost
from tests.released.releases import ROLLING
from tests.released.trees import LONGER_RENEWAL, PRESENT, plant


def roll(released, tree):
    with Cluster(released) as cluster:
        cluster.begin(released)
        level = cluster.level()
        if level >= 3:
            cluster.use_short_lease(released)
        raise_level = ("config", "set", "level", LEVEL_MAX)
        with Load(cluster) as load:

            def serve_and_check():
                load.wait_served_by_all()
                check_nothing_lost(cluster, load.acknowledged[:])

            def replace(node_id, end, successor=tree):
                end(node_id)
                cluster.start(successor, node_id)
                cluster.wait_ready(*cluster.ids)
                serve_and_check()

            cluster.make_leader("vpn-1")
            serve_and_check()
            cluster.run(released, "drain", "--node", "vpn-3")
            replace("vpn-3", cluster.stop)
            cluster.make_leader("vpn-3")  # A new node leads two released ones.
            serve_and_check()
            replace("vpn-2", cluster.kill)
            cluster.make_leader("vpn-1")  # A released node leads two new ones, until it is replaced itself.
            serve_and_check()
            if level < LEVEL_MAX:
                refused = tree.raftstore(*raise_level, cwd=cluster.directory)
                assert refused.returncode == 1 and f"vpn-1 does not speak level {LEVEL_MAX}" in refused.stderr
            replace("vpn-1", cluster.stop)
            assert cluster.level() == level, "the level has risen by itself"

            if level < LEVEL_MAX:
                status = tree.raftstore("status", cwd=cluster.directory)
                assert f"`raftstore config set level {LEVEL_MAX}`" in status.stdout
                cluster.run(tree, *raise_level)
                until(lambda: cluster.level() == LEVEL_MAX, "vpn-1 uses the new level")
                serve_and_check()
                replace("vpn-2", cluster.kill)  # It replays a log that has both levels.
            else:
                replace("vpn-2", cluster.kill, released)  # The release opens what this checkout has written.

        check_nothing_lost(cluster, load.acknowledged)
        cluster.stop(*cluster.ids)
        for node_id in cluster.ids:
            assert "STATE_DIVERGENCE" not in cluster.log(node_id)
        audit_files.verify(cluster, tree)


@pytest.mark.parametrize("release", ROLLING)
def test_nodes_are_replaced_under_load(release, tree_of):
    roll(tree_of(release), PRESENT)


def test_a_planted_break_is_noticed(tree_of, tmp_path):
    """The first new node applies an operation differently. Either it notices that itself, or the comparison does."""
    broken = plant(LONGER_RENEWAL, tmp_path)
    with pytest.raises(AssertionError, match=r"vpn-3 has ended.*STATE_DIVERGENCE|at vpn-3, .* had expires_at_ms"):
        roll(tree_of(ROLLING[0]), broken)
