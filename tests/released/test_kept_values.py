"""The last values that a stop has kept on disk survive an upgrade and a rollback, and do no harm after a restore."""

from contextlib import contextmanager

import pytest

from raftstore import Binding, BlockingWorkerHost, ClusterConfig
from raftstore.local import wait_until
from raftstore.members import LEVEL_SERVED
from tests.released.cluster import Cluster
from tests.released.releases import LAST_TO_SERVE_AT_LEVEL_4, WITH_LAST_VALUES
from tests.released.trees import PRESENT

BINDING = Binding("tunnel-1", "udp", "192.0.2.1:1000")
LAST = "vpn-3"  # the node that stops last
PATIENCE_MS = 30_000


def node_of(cluster):
    return ClusterConfig.load(cluster.config).node(LAST)


@contextmanager
def worker_of(cluster, **options):
    with BlockingWorkerHost(node_of(cluster).worker_socket, **options) as host:
        yield host


def stop_node_by_node(cluster):
    """Return the file in which the last node has kept the last values of alice and bob."""
    with worker_of(cluster, on_release=lambda handle: b"last", release_veto=False) as host:
        for name in ("alice", "bob"):
            host.login(name, binding=BINDING, value=b"first", timeout_ms=PATIENCE_MS)
        for node_id in cluster.ids:
            cluster.stop(node_id)
    assert "keeps 2 last values on disk" in cluster.log(LAST)
    return node_of(cluster).data_dir / "last_values"


def values_after_a_start(cluster, tree, file, *node_ids):
    cluster.start(tree, *node_ids)
    cluster.wait_ready(*node_ids)
    wait_until(lambda: not file.exists())
    with worker_of(cluster) as host:
        return [host.get(name, timeout_ms=PATIENCE_MS).value for name in ("alice", "bob")]


def check_values_survive(writer, reader, hold):
    with Cluster(writer) as cluster:
        cluster.begin(writer, hold=hold)
        file = stop_node_by_node(cluster)
        assert values_after_a_start(cluster, reader, file, *cluster.ids) == [b"last", b"last"]


@pytest.mark.parametrize("release", WITH_LAST_VALUES)
def test_the_values_that_a_release_has_kept_are_saved(release, tree_of):
    check_values_survive(tree_of(release), PRESENT, hold=None)


def test_the_values_that_were_kept_at_level_4_are_saved(tree_of):
    check_values_survive(tree_of(LAST_TO_SERVE_AT_LEVEL_4), PRESENT, hold=4)


def test_the_last_release_saves_the_kept_values_after_a_rollback(last_release):
    check_values_survive(PRESENT, last_release, hold=LEVEL_SERVED)


def test_a_restored_cluster_saves_no_value_of_its_predecessor():
    with Cluster(PRESENT) as cluster:
        cluster.begin(PRESENT)
        file = stop_node_by_node(cluster)
        content = file.read_bytes()
        file.unlink()  # Otherwise the command would save its values.
        cluster.run(PRESENT, "recover", "--keep-sessions", "--node", LAST, "--confirm", "the others are gone")
        file.write_bytes(content)
        assert values_after_a_start(cluster, PRESENT, file, LAST) == [b"first", b"first"]
        assert "has saved 0 last values from its last stop, and lost 2" in cluster.log(LAST)
