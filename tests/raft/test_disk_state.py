"""What a member does while its disk is unhealthy, and how the others continue without it."""

import pytest

from raftstore.raft.journal import DiskState
from raftstore.raft.pysyncobj_adapter import LEADER
from tests.support.raft_cluster import MS, Cluster


def elected(seed: int):
    """A cluster with a leader, and its two followers."""
    cluster = Cluster(seed=seed)
    leader = cluster.elect()
    cluster.commit(b"first")
    return cluster, leader, [m for m in cluster.members.values() if m is not leader]


def test_a_follower_whose_disk_cannot_keep_up_accepts_no_entry_and_catches_up_on_its_own():
    """The others commit without it. When its disk has room again, it needs neither a restart nor a snapshot."""
    cluster, leader, (slow, other) = elected(seed=1)
    held = slow.journal.last_index
    slow.storage.disk = DiskState.FULL
    for number in range(200):
        cluster.propose(leader, b"%d" % number)
        cluster.step_ms()
    cluster.run_ms(1_000)
    assert slow.journal.last_index == held
    assert other.raft.last_applied == leader.raft.last_applied == leader.journal.last_index > held
    assert cluster.leaders() == [leader.id]
    slow.storage.disk = DiskState.FINE
    cluster.run_until(lambda: slow.raft.last_applied == leader.raft.last_applied, 2_000)
    assert cluster.payloads(slow.id) == cluster.payloads(leader.id)


def test_a_member_whose_disk_is_stalled_leaves_the_election_to_others():
    """It could raise its term only in memory. Later that would make a healthy leader step down."""
    cluster, leader, (stalled, other) = elected(seed=2)
    stalled.storage.disk = DiskState.STALLED
    cluster.isolate(leader.id)
    cluster.run_ms(cluster.timing.election_timeout_min_ns // MS)
    cluster.elect(stalled.id)  # Its timer expires first.
    assert cluster.leader() is other and stalled.raft.journal.voted_for == other.id


@pytest.mark.parametrize("state", [DiskState.SHORT, DiskState.STALLED, DiskState.FULL])
def test_leadership_is_never_handed_to_a_member_whose_disk_is_unhealthy(state):
    """This holds with and without a named target. If no other disk is healthy, the leader stays."""
    cluster, leader, (one, two) = elected(seed=3)
    one.storage.disk = state
    cluster.run_ms(100)
    assert leader.raft.transfer_leadership(one.id) is None
    two.storage.disk = state
    cluster.run_ms(100)
    assert leader.raft.transfer_leadership() is None
    two.storage.disk = DiskState.FINE
    cluster.run_ms(100)
    assert leader.raft.transfer_leadership() == two.id


def test_a_member_that_has_gone_silent_is_not_asked_to_lead():
    """If a disk hangs while it stores a new term, all answers wait. So an old healthy answer no longer counts."""
    cluster, leader, (silent, _) = elected(seed=4)
    cluster.dropped = lambda a, b, m: a == silent.id
    cluster.run_ms(cluster.timing.election_timeout_min_ns // MS + 50)
    assert leader.raft.role == LEADER
    assert leader.raft.transfer_leadership(silent.id) is None


def test_a_leader_whose_disk_cannot_keep_up_proposes_nothing():
    """So the backlog for its disk is bounded, even if no other member can lead."""
    _, leader, _ = elected(seed=5)
    leader.storage.disk = DiskState.FULL
    assert leader.raft.propose(b"x") is None
    leader.storage.disk = DiskState.STALLED
    assert leader.raft.propose(b"x") is not None
