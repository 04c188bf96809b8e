"""Workers and their node are upgraded separately, so each release's `WorkerHost` works with the other's node."""

import json

import pytest

from tests.released.api import until
from tests.released.cluster import Cluster
from tests.released.comparing import check_events, check_sessions
from tests.released.releases import WITH_WORKERS
from tests.released.trees import PRESENT

NODE = "vpn-1"
BEFORE_NEW_OPTIONS = WITH_WORKERS[:2]  # 0.4.0 and 0.5.0
EXPECTED = {
    "login": {"live": True, "reason": None, "value": "key"},
    "read after the save": "saved",
    "reconnect": {"live": True, "reason": None, "value": "saved, released"},
    "previous handle": {"live": False, "reason": "REPLACED"},
    "replay": "REPLAY_DETECTED",
    "logout": {"live": False, "reason": "LOGOUT"},
    "reconnect after the logout": "SESSION_TERMINATED",
    "token": {"live": True, "reason": None, "value": "key, released"},
}


def check_together(*, worker, node):
    with Cluster(node, "--nodes", 1) as cluster:
        cluster.begin(node)
        assert worker.ask("worker_host.py", cwd=cluster.directory) == EXPECTED
        check_data_opens(cluster, worker)


def check_data_opens(cluster, tree):
    """Replace the node with one of this tree. No other test stores the operations of workers and their audit events."""
    api = cluster.api[NODE]
    until(lambda: api.sessions()["bob"]["state"] == "RECOVERING", "the node has detached the last session")
    sessions, events = api.sessions(), api.events()
    assert "unchecked" not in json.loads(cluster.run(tree, "snapshot", "save", "saved.snap", "-o", "json"))
    cluster.stop(NODE)
    cluster.start(tree, NODE)
    cluster.wait_ready(NODE)
    check_sessions(sessions, api.sessions(), api.events(), NODE)
    check_events(events, api.events(), NODE)


@pytest.mark.parametrize("release", WITH_WORKERS)
def test_a_released_worker_works_with_a_new_node(release, tree_of):
    check_together(worker=tree_of(release), node=PRESENT)


@pytest.mark.parametrize("release", WITH_WORKERS)
def test_a_new_worker_works_with_a_released_node(release, tree_of):
    check_together(worker=PRESENT, node=tree_of(release))


@pytest.mark.parametrize("release", BEFORE_NEW_OPTIONS)
def test_a_released_node_refuses_new_options_without_any_effect(release, tree_of):
    node = tree_of(release)
    with Cluster(node, "--nodes", 1) as cluster:
        cluster.begin(node)
        assert PRESENT.ask("worker_new_options.py", cwd=cluster.directory) == {
            "refused arguments": ["replace", "if_unchanged"],
            "ready": True,
            "with the options": {"changed": False, "value": "key", "previous handle": "live"},
            "without them": {"changed": True, "value": "next key", "previous handle": "REPLACED"},
        }
