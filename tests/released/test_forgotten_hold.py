"""A node is upgraded although a member of the last release is still held at level 4. The old nodes keep serving.

tests/core/test_held_members.py has more such cases, on virtual time.
"""

import contextlib
import re

from raftstore.members import HOLD_VARIABLE, LEVEL_SERVED
from tests.released.api import binding, until
from tests.released.cluster import Cluster
from tests.released.load import Load, stop_and_check
from tests.released.trees import PRESENT

HELD_AT = 4
# A witness that leads asks the first node to take over, so that is the upgraded one.
UPGRADED, HELD, UNHELD, WITNESS = "vpn-1", "vpn-2", "vpn-3", "witness"
COMPLAINT = f"the cluster is held at level {HELD_AT} by {HELD}; restart {HELD}"
LONG_LEASE_MS = 30_000  # It outlasts the restart of a node.


def begin_with_one_hold(cluster, released):
    cluster.start(released, HELD, hold=HELD_AT)
    cluster.start(released, *(node_id for node_id in cluster.ids if node_id != HELD))
    cluster.bootstrap()
    assert cluster.level() == HELD_AT


def upgrade_one_node(cluster):
    cluster.kill(UPGRADED)
    cluster.start(PRESENT, UPGRADED)
    until(lambda: COMPLAINT in cluster.log(UPGRADED), "the upgraded node names the held member")


def term_of(cluster):
    return cluster.api[HELD].status()["term"]


def pass_leadership_through(cluster, node_id):
    """Transfer the leadership to this node, and wait until a node of the last release that serves has it again."""

    def transfer():
        status = cluster.api[HELD].status()
        if status["term"] == term and status["leader"] is not None:
            cluster.api[status["leader"]].call("POST", "/v1/leader/transfer", {"to": node_id})
        return status["term"] > term

    def has_returned():
        status = cluster.api[HELD].status()
        return status["term"] > term + 1 and status["leader"] in (HELD, UNHELD)

    term = term_of(cluster)
    until(transfer, f"{node_id} is elected")
    until(has_returned, "an old node leads again")


def check_still_held(cluster, load, *serving):
    load.wait_served_by(*serving)
    assert {cluster.api[node_id].status()["level"] for node_id in cluster.running()} == {HELD_AT}
    assert UPGRADED not in dict(load.acknowledged)


def lift_hold(cluster, released):
    cluster.stop(HELD)
    cluster.start(released, HELD)
    cluster.wait_level(LEVEL_SERVED)


@contextlib.contextmanager
def mixed_cluster(released, *init_arguments):
    with Cluster(released, *init_arguments) as cluster:
        begin_with_one_hold(cluster, released)
        upgrade_one_node(cluster)
        yield cluster


def test_an_upgraded_node_names_the_held_member_wherever_it_is_asked(last_release):
    with mixed_cluster(last_release) as cluster:
        api = cluster.api[UPGRADED]
        until(lambda: COMPLAINT in api.call("GET", "/readyz").text, "the health check names the held member")
        refusal = api.call("POST", "/v1/sessions/alice/create", {})
        assert refusal.status == 503 and COMPLAINT in refusal.text
        for tree in (PRESENT, last_release):
            assert f"{HELD} is held at level {HELD_AT} (restart it without {HOLD_VARIABLE})" in cluster.remarks(tree)
        assert PRESENT.raftstore("status", cwd=cluster.directory).returncode != 0


def test_the_old_nodes_serve_until_the_hold_is_lifted(last_release):
    with mixed_cluster(last_release) as cluster:
        with Load(cluster) as load:
            check_still_held(cluster, load, HELD, UNHELD)
            pass_leadership_through(cluster, UPGRADED)
            check_still_held(cluster, load, HELD, UNHELD)

            cluster.transfer_leadership(UNHELD)
            cluster.kill(UNHELD)
            check_still_held(cluster, load, HELD)
            until(lambda: cluster.api[HELD].status()["leader"] == HELD, "the held member leads")
            cluster.start(last_release, UNHELD)
            check_still_held(cluster, load, HELD, UNHELD)

            lift_hold(cluster, last_release)
            load.wait_served_by_all()
        stop_and_check(cluster, load.acknowledged, PRESENT)


def test_the_held_member_keeps_serving_if_a_witness_hands_over_to_the_upgraded_node(last_release):
    hosts = ["--host=127.0.0.1", "--host=127.0.0.1", "--witness=127.0.0.1"]
    with mixed_cluster(last_release, *hosts) as cluster, Load(cluster) as load:
        check_still_held(cluster, load, HELD)
        pass_leadership_through(cluster, WITNESS)
        check_still_held(cluster, load, HELD)

        lift_hold(cluster, last_release)
        load.wait_served_by(UPGRADED, HELD)


def test_an_old_node_attaches_a_session_of_the_upgraded_node_once_its_lease_has_expired(last_release):
    """Until then it asks for the session in the way of level 4, which the upgraded node declines."""
    path = "/v1/sessions/alice"
    with Cluster(last_release) as cluster:
        text = cluster.config.read_text()
        cluster.config.write_text(re.sub(r"lease_ttl_ms = \d+", f"lease_ttl_ms = {LONG_LEASE_MS}", text))
        begin_with_one_hold(cluster, last_release)
        before = cluster.api[UPGRADED].must("POST", f"{path}/create", {"binding": binding(1)})["session"]
        upgrade_one_node(cluster)

        def attach():
            answer = cluster.api[HELD].decided("POST", f"{path}/attach", {"binding": binding(2), "timeout_ms": 3_000})
            answers.append(answer)
            return answer.body.get("session") if answer.status == 200 else None

        answers = []
        after = until(attach, "the old node has the session")
        assert (after["owner"], after["epoch"]) == (HELD, before["epoch"] + 1)
        assert after["created_at_ms"] == before["created_at_ms"]
        assert any("hands sessions over only from protocol level 5 on" in answer.text for answer in answers)
        assert {answer.body["reason"] for answer in answers[:-1]} == {"OWNER_STILL_LIVE"}
