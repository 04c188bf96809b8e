"""Learners cost their leader about one message per heartbeat, and still learn immediately of what concerns them."""

from collections import Counter

import pytest

from raftstore.config import ClusterConfig
from raftstore.core.peer_exchange import is_node_message
from raftstore.raft.messages import decode
from tests.support.virtual_cluster import BINDING, MS, ready_world, requests_of

VOTERS = 3
SIZE = 16
LEARNERS = [f"vpn-{number}" for number in range(VOTERS + 1, SIZE + 1)]
AT_ONCE_MS = 15  # a few messages and syncs, and far less than a heartbeat


def fleet(seed):
    nodes = [{"id": f"vpn-{number}", "peer": f"127.0.0.1:{7400 + number}"} for number in range(1, SIZE + 1)]
    for node in nodes[VOTERS:]:
        node["role"] = "learner"
    world = ready_world(seed, config=ClusterConfig.from_dict({"cluster": "fleet", "node": nodes}, base_dir="/nowhere"))
    world.run(500)
    return world


def count_raft_messages(node):
    """Return a counter of the Raft messages that this node gets from now on."""
    counted = Counter()
    deliver = node.on_message

    def on_message(peer_id, payload):
        if not is_node_message(payload):
            counted[decode(payload)["type"]] += 1
        deliver(peer_id, payload)

    node.on_message = on_message
    return counted


def test_an_idle_learner_gets_one_message_per_heartbeat_besides_those_for_its_own_renewals():
    world = fleet(1)
    counted = count_raft_messages(world.nodes[LEARNERS[0]])
    for _ in range(40):
        world.nodes[world.leader].do(requests_of(world).create(f"s{world.now}", BINDING, None, None, None))
        world.run(25)
    counted_ms = 40 * (25 + AT_ONCE_MS)
    heartbeats = counted_ms / world.config.timing.heartbeat_interval_ms
    assert 0 < counted.total() <= heartbeats + 4
    world.wait_equal()


def test_a_caller_at_a_learner_does_not_wait_for_a_heartbeat():
    world = fleet(2)
    for learner in LEARNERS:
        begun = world.now
        assert world.nodes[learner].do(requests_of(world).create(learner, BINDING, None, None, None)).reason is None
        assert world.now - begun < AT_ONCE_MS * MS


@pytest.mark.parametrize("seed", range(3))
def test_all_learners_learn_immediately_that_a_node_is_gone(seed):
    world = fleet(seed)
    dead, *living = (world.nodes[learner] for learner in LEARNERS)
    dead.crash()
    news = (dead.node_id, True)
    assert world.run_until(lambda: news in world.nodes[world.leader].seen_log)
    assert world.run_until(lambda: all(news in node.seen_log for node in living), AT_ONCE_MS)


def test_learners_get_a_large_entry_immediately():
    """Otherwise a caller at a learner would wait until the learner had applied a heartbeat's worth of full load."""
    world = fleet(3)
    leader = world.nodes[world.leader]
    for round_number in range(5):
        for number in range(50):
            leader.submit(requests_of(world).create(f"s{round_number}-{number}", BINDING, None, None, None))
        before = leader.cor.journal.last_index
        assert world.run_until(lambda before=before: leader.cor.journal.last_index > before)
        index = leader.cor.journal.last_index
        world.run(AT_ONCE_MS)
        assert all(world.nodes[learner].cor.journal.last_index >= index for learner in LEARNERS)


def test_a_learner_whose_disk_hangs_keeps_its_leader():
    world = fleet(4)
    learner = world.nodes[LEARNERS[0]]
    learner.disk.stalled_until = world.now + 2_000 * MS
    assert not world.run_until(lambda: learner.cor.raft.leader_id is None, 1_500)
    (row,) = (row for row in world.nodes[world.leader].cor.raft.peer_status() if row["node"] == learner.node_id)
    assert row["last_contact_ms"] < 2 * world.config.timing.heartbeat_interval_ms
