"""A serving cluster of the last release is upgraded node by node, and rolled back. It loses nothing."""

import pytest

from tests.released import audit_files
from tests.released.cluster import Cluster
from tests.released.load import Load, check_nothing_lost
from tests.released.trees import LONGER_RENEWAL, PRESENT, plant


def roll(released, tree):
    with Cluster(released) as cluster:
        cluster.begin(released)
        cluster.use_short_lease(released)
        level = cluster.level()  # The hold keeps the way back open.
        with Load(cluster) as load:

            def serve_and_check():
                load.wait_served_by_all()
                check_nothing_lost(cluster, load.acknowledged[:])

            def replace(node_id, end, successor=tree):
                end(node_id)
                cluster.start(successor, node_id, hold=level)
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
            replace("vpn-1", cluster.stop)

            replace("vpn-2", cluster.kill, released)  # The release opens what this checkout has written.
            replace("vpn-1", cluster.stop, released)
            replace("vpn-3", cluster.stop, released)

        check_nothing_lost(cluster, load.acknowledged)
        cluster.stop(*cluster.ids)
        for node_id in cluster.ids:
            assert "STATE_DIVERGENCE" not in cluster.log(node_id)
        audit_files.verify(cluster, tree)
        audit_files.verify(cluster, released)


def test_nodes_are_replaced_under_load(last_release):
    roll(last_release, PRESENT)


def test_a_planted_break_is_noticed(last_release, tmp_path):
    """The first new node applies an operation differently. Either it notices that itself, or the comparison does."""
    broken = plant(LONGER_RENEWAL, tmp_path)
    with pytest.raises(AssertionError, match=r"vpn-3 has ended.*STATE_DIVERGENCE|at vpn-3, .* had expires_at_ms"):
        roll(last_release, broken)
