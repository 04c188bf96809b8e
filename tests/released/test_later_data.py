"""A release that is started by mistake on data of a later protocol level refuses it, and destroys nothing."""

import base64

from raftstore.members import LEVEL_MAX
from tests.released.api import PATIENCE_S, until
from tests.released.cluster import Cluster
from tests.released.releases import Release
from tests.released.trees import PRESENT

BEFORE_VALUES = Release("4f510df")
BEFORE_RECORDED_LOSSES = Release("c71e050")
NODE = "vpn-1"
BACKUP = "saved.snap"
VALUE = b"a key"


def contents(cluster):
    """Return the bytes of the backup and of each file that the nodes have stored."""
    paths = [cluster.directory / BACKUP, *cluster.directory.glob("data/**/*")]
    return {path: path.read_bytes() for path in paths if path.is_file() and path.name != "lock"}


def check_refused(words, expected):
    assert expected in words
    assert "damage" not in words and "corrupt" not in words


def check_start_refused(cluster, released, expected):
    cluster.start(released, NODE)
    assert cluster.processes[NODE].wait(PATIENCE_S) != 0
    check_refused(cluster.last_words(NODE), expected)


def check_restore_refused(cluster, released, expected):
    data, aside = cluster.directory / "data" / NODE, cluster.directory / "aside"
    data.rename(aside)  # A restore needs an empty directory.
    restore = released.raftstore("snapshot", "restore", BACKUP, "--node", NODE, cwd=cluster.directory)
    assert restore.returncode != 0
    check_refused(restore.stderr, expected)
    aside.replace(data)


def test_data_with_a_value_is_refused_and_kept(tree_of):
    released = tree_of(BEFORE_VALUES)
    with Cluster(PRESENT, "--nodes", 1) as cluster:
        (cluster.directory / "value").write_bytes(VALUE)
        cluster.begin(PRESENT)
        cluster.run(PRESENT, "session", "create", "alice", "--value-file", "value")
        cluster.run(PRESENT, "snapshot", "save", BACKUP, "--node", NODE)
        cluster.stop(NODE)
        before = contents(cluster)

        check_start_refused(cluster, released, "audit file has format version 4")
        check_restore_refused(cluster, released, "the snapshot has data format 4")
        assert contents(cluster) == before

        # Without the audit files the node gets as far as its log. As the only voter it starts a term before it stops.
        audit, aside = cluster.directory / "data" / NODE / "audit", cluster.directory / "aside"
        audit.rename(aside)
        check_start_refused(cluster, released, f"protocol level {LEVEL_MAX}")
        aside.replace(audit)
        cluster.start(PRESENT, NODE)
        cluster.wait_ready(NODE)
        session = cluster.api[NODE].must("GET", "/v1/sessions/alice")["session"]
        assert base64.b64decode(session["value"]) == VALUE


def test_data_with_a_recorded_loss_is_refused_and_kept(tree_of):
    released = tree_of(BEFORE_RECORDED_LOSSES)
    with Cluster(PRESENT) as cluster:
        cluster.begin(PRESENT)
        api = cluster.api[NODE]
        cluster.api["vpn-3"].must("POST", "/v1/sessions/alice/create", {"policy": "terminate"})
        cluster.kill("vpn-3")
        until(lambda: api.sessions().get("alice", {}).get("state") == "TERMINATED", "vpn-3 is lost")
        cluster.start(PRESENT, "vpn-3")
        cluster.wait_ready(*cluster.ids)
        sessions = api.sessions()
        cluster.run(PRESENT, "snapshot", "save", BACKUP, "--node", NODE)
        cluster.stop(*cluster.ids)
        before = contents(cluster)

        check_restore_refused(cluster, released, "the snapshot has data format 5")
        assert contents(cluster) == before

        cluster.start(PRESENT, "vpn-2", "vpn-3")
        cluster.start(released, NODE)
        advice = f"install a release on {NODE} that speaks level {LEVEL_MAX}"
        until(lambda: advice in cluster.log(NODE), "the others refuse the released node")
        cluster.stop(NODE)
        cluster.start(PRESENT, NODE)
        cluster.wait_ready(*cluster.ids)
        assert api.sessions() == sessions
