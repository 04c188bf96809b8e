"""The last values that a stop has kept on disk do no harm after a rollback or a restore."""

from contextlib import contextmanager

from raftstore import Binding, BlockingWorkerHost, ClusterConfig
from raftstore.local import wait_until
from tests.released.cluster import Cluster
from tests.released.trees import PRESENT

BINDING = Binding("tunnel-1", "udp", "192.0.2.1:1000")
LAST = "vpn-3"  # the node that stops last
LEVEL = 4  # The hold keeps the way back open.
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


def values_after_a_start(cluster, file, *node_ids):
    cluster.start(PRESENT, *node_ids)
    cluster.wait_ready(*node_ids)
    wait_until(lambda: not file.exists())
    with worker_of(cluster) as host:
        return [host.get(name, timeout_ms=PATIENCE_MS).value for name in ("alice", "bob")]


def test_a_session_that_the_last_release_has_served_keeps_its_value(last_release):
    with Cluster(PRESENT) as cluster:
        cluster.begin(PRESENT, hold=LEVEL)
        file = stop_node_by_node(cluster)
        cluster.start(last_release, *cluster.ids)
        cluster.wait_ready(*cluster.ids)
        with worker_of(cluster) as host:
            host.reconnect(host.get("alice"), binding=BINDING, counter=1, timeout_ms=PATIENCE_MS)
        cluster.stop(*cluster.ids)
        assert values_after_a_start(cluster, file, *cluster.ids) == [b"first", b"last"]


def test_a_restored_cluster_saves_no_value_of_its_predecessor():
    with Cluster(PRESENT) as cluster:
        cluster.begin(PRESENT)
        file = stop_node_by_node(cluster)
        content = file.read_bytes()
        cluster.run(PRESENT, "recover", "--keep-sessions", "--node", LAST, "--confirm", "the others are gone")
        file.write_bytes(content)  # The command has moved it away, with the rest of the old data.
        assert values_after_a_start(cluster, file, LAST) == [b"first", b"first"]
        assert "has saved 0 last values from its last stop, and lost 2" in cluster.log(LAST)
