"""A release that is started by mistake on data of protocol level 3 refuses it, and destroys nothing."""

import base64

from tests.released.api import PATIENCE_S
from tests.released.cluster import Cluster
from tests.released.releases import Release
from tests.released.trees import PRESENT

BEFORE_VALUES = Release("4f510df")
NODE = "vpn-1"
BACKUP = "saved.snap"
VALUE = b"a key"


def contents(cluster):
    """Return the bytes of the backup and of each file that the node has stored."""
    paths = [cluster.directory / BACKUP, *cluster.directory.glob("data/**/*")]
    return {path: path.read_bytes() for path in paths if path.is_file() and path.name != "lock"}


def test_data_with_a_value_is_refused_and_stays(tree_of):
    released = tree_of(BEFORE_VALUES)
    with Cluster(PRESENT, "--nodes", 1) as cluster:
        (cluster.directory / "value").write_bytes(VALUE)
        cluster.begin(PRESENT)
        cluster.run(PRESENT, "session", "create", "alice", "--value-file", "value")
        cluster.run(PRESENT, "snapshot", "save", BACKUP, "--node", NODE)
        cluster.stop(NODE)
        before = contents(cluster)

        def check_refused(words, expected):
            assert expected in words
            assert "damage" not in words and "corrupt" not in words

        def check_start_refused(expected):
            cluster.start(released, NODE)
            assert cluster.processes[NODE].wait(PATIENCE_S) != 0
            check_refused(cluster.last_words(NODE), expected)

        data, aside = cluster.directory / "data" / NODE, cluster.directory / "aside"
        check_start_refused("audit file has format version 4")
        data.rename(aside)  # A restore needs an empty place.
        restore = released.raftstore("snapshot", "restore", BACKUP, "--node", NODE, cwd=cluster.directory)
        assert restore.returncode != 0
        check_refused(restore.stderr, "the snapshot has data format 4")
        aside.replace(data)
        assert contents(cluster) == before

        # Without the audit files the node gets as far as its log. As the only voter it begins a term before it stops.
        (data / "audit").rename(aside)
        check_start_refused("protocol level 3")
        aside.replace(data / "audit")
        cluster.start(PRESENT, NODE)
        cluster.wait_ready(NODE)
        session = cluster.api[NODE].must("GET", "/v1/sessions/alice")["session"]
        assert base64.b64decode(session["value"]) == VALUE
