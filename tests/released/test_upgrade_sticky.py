"""`raftstore upgrade` on sticky nodes of data format 1, and the ids that their callers choose afterwards."""

import os
import re
import shutil

import pytest

from raftstore.routing import Placement, mint
from tests.released.api import until
from tests.released.cluster import Cluster
from tests.released.releases import FORMAT_1
from tests.released.trees import PRESENT

EQUAL = Placement({"vpn-1": 1, "vpn-2": 1})


@pytest.fixture
def released(tree_of):
    return tree_of(FORMAT_1)


@pytest.fixture
def cluster(released):
    with Cluster(released, "--strategy", "sticky", "--nodes", 2) as cluster:
        cluster.begin(released)
        yield cluster


def ids_of(node_id, count, placement=EQUAL):
    return [name for name in (f"user{n}" for n in range(200)) if placement.preferred_node(name) == node_id][:count]


def create(cluster, node_id, session_id):
    return cluster.api[node_id].decided("POST", f"/v1/sessions/{session_id}/create", {})


def restart(cluster, tree, *node_ids):
    cluster.start(tree, *node_ids)
    cluster.wait_ready(*node_ids)


def test_a_chosen_id_is_served_at_one_node_while_that_is_provably_safe(cluster):
    old, new, after_change, after_restore, after_wipe = ids_of("vpn-1", 5)
    assert create(cluster, "vpn-1", old).status == 200
    cluster.stop(*cluster.ids)
    for node_id in cluster.ids:  # Each is converted alone.
        assert f"{node_id} is converted" in cluster.run(PRESENT, "upgrade", "--node", node_id)
    restart(cluster, PRESENT, *cluster.ids)

    for session_id in (old, new):
        elsewhere = create(cluster, "vpn-2", session_id).body
        assert (elsewhere["reason"], elsewhere["owner"]) == ("OWNERSHIP_CONFLICT", "vpn-1")
    assert create(cluster, "vpn-1", old).body["reason"] == "SESSION_EXISTS"
    assert create(cluster, "vpn-1", new).body["session"]["state_version"] == 1
    assert create(cluster, "vpn-1", mint("vpn-1", os.urandom) + "0" * 16).status == 200  # in that release's format
    assert create(cluster, "vpn-1", mint("vpn-1", os.urandom)).status == 400  # Only nodes generate such ids.
    assert cluster.api["vpn-1"].must("POST", "/v1/sessions", {})["session"]["owner"] == "vpn-1"
    cluster.run(PRESENT, "snapshot", "save", "saved.snap", "--node", "vpn-1")
    cluster.stop(*cluster.ids)

    unchanged = cluster.config.read_text()
    cluster.config.write_text(unchanged + '\n[[node]]\nid = "vpn-3"\npeer = "127.0.0.1:1"\n')
    restart(cluster, PRESENT, "vpn-1")
    assert "required the nodes vpn-1, vpn-2" in create(cluster, "vpn-1", after_change).body["problem"]
    assert cluster.api["vpn-1"].must("GET", f"/v1/sessions/{new}")["session"]["preferred_owner"] == "vpn-1"
    cluster.stop("vpn-1")
    cluster.config.write_text(unchanged)

    data = cluster.directory / "data/vpn-1"
    mark = (data / "converted").read_bytes()
    shutil.rmtree(data)
    cluster.run(PRESENT, "snapshot", "restore", "--keep-sessions", "saved.snap", "--node", "vpn-1")
    restart(cluster, PRESENT, "vpn-1")
    assert cluster.api["vpn-1"].must("GET", f"/v1/sessions/{old}")["session"]["owner"] == "vpn-1"
    assert create(cluster, "vpn-1", after_restore).status == 400
    cluster.stop("vpn-1")

    shutil.rmtree(data)
    data.mkdir()
    (data / "converted").write_bytes(mark)  # It is valid only in the directory that the conversion created.
    restart(cluster, PRESENT, "vpn-1")
    assert create(cluster, "vpn-1", after_wipe).status == 400


def test_sessions_that_have_moved_are_converted_after_the_snapshot_that_the_refusal_asks_for(cluster, released):
    moved, fresh = ids_of("vpn-1", 2)
    session = create(cluster, "vpn-1", moved).body["session"]
    for _ in range(110):
        session = cluster.api["vpn-1"].change(session, "renew", ttl_ms=600_000)
    cluster.run(released, "mapping", "set", "vpn-1=0", "vpn-2=1")
    until(lambda: cluster.api["vpn-2"].sessions()[moved]["state"] != "FROZEN", "the session is resumed")
    session = cluster.api["vpn-2"].sessions()[moved]
    for _ in range(110):
        session = cluster.api["vpn-2"].change(session, "renew", ttl_ms=600_000)
    cluster.stop(*cluster.ids)
    ended = PRESENT.raftstore("upgrade", cwd=cluster.directory)
    assert ended.returncode == 1 and re.search("moves a sticky session.*snapshot_every_entries = 100", ended.stderr)

    text = re.sub(r"snapshot_every_entries = \d+", "snapshot_every_entries = 100", cluster.config.read_text())
    cluster.config.write_text(text)
    restart(cluster, released, *cluster.ids)
    until(lambda: len(list(cluster.directory.glob("data/*/snapshots/*.snap"))) >= 2, "both have written a snapshot")
    cluster.stop(*cluster.ids)
    assert "vpn-1 with weight 0, vpn-2 with weight 1" in cluster.run(PRESENT, "upgrade")

    restart(cluster, PRESENT, *cluster.ids)
    now = cluster.api["vpn-2"].sessions()[moved]
    assert (now["epoch"], now["state_version"]) == (2, session["state_version"])
    for session_id in (moved, fresh):  # The last mapping applies, not the weights in cluster.conf.
        assert create(cluster, "vpn-1", session_id).body["owner"] == "vpn-2"
    assert create(cluster, "vpn-2", fresh).status == 200
    assert cluster.run(PRESENT, "audit", "owner", moved).startswith(f"vpn-2 owned {moved}")
    cluster.run(PRESENT, "audit", "verify")


def test_a_mapping_that_is_not_settled_is_refused(cluster):
    assert create(cluster, "vpn-2", ids_of("vpn-2", 1)[0]).status == 200
    assert create(cluster, "vpn-1", ids_of("vpn-1", 1)[0]).status == 200
    cluster.stop("vpn-2")
    cluster.api["vpn-1"].must("POST", "/v1/mapping", {"nodes": {"vpn-1": 1, "vpn-2": 0}})
    cluster.stop("vpn-1")
    ended = PRESENT.raftstore("upgrade", cwd=cluster.directory)
    assert ended.returncode == 1 and "sessions are still moving to the nodes of mapping 2" in ended.stderr
    assert not list(cluster.directory.glob("data/*/format-1"))
