"""If there is only one entry, the leader first sends it to just enough followers for a majority (replication.py)."""

import pytest

from tests.support.raft_cluster import MS, TIMING, Cluster
from tests.support.raft_messages import Alone, ack

PATIENCE_NS = TIMING.lone_answer_max_ns


class Leader(Alone):
    """A leader whose followers have answered its first entry, so that it knows how fast they are."""

    def __init__(self, ids="abc"):
        super().__init__(ids)
        self.lead()
        for peer in self.member.raft.peer_ids:
            self.answer(peer, 1)
        self.member.sync()
        self.take()

    def answer(self, peer, index, after_ns=1):
        """Let the follower acknowledge the log up to `index`, `after_ns` after it was asked."""
        now = self.member.clock.now_ns()
        self.hear_only(peer, ack(1, index, sent_ns=max(1, now - after_ns)))

    def propose(self, payload=b"x"):
        index = self.raft.propose(payload)
        self.member.step()
        return index

    def later(self, ns):
        self.cluster.now += ns
        self.member.step()

    def asked(self):
        """The followers that were sent entries since the last call."""
        return {peer for _, peer, m in self.take() if m["type"] == "append_entries" and m["entries"]}


def test_a_lone_entry_goes_to_a_majority_first_and_to_the_others_with_the_next_heartbeat():
    """The disks of the leader and of one follower are enough for a commit."""
    node = Leader()
    index = node.propose()
    (first,) = node.asked()
    (other,) = {"b", "c"} - {first}
    node.answer(first, index)
    assert node.raft.commit_index < index
    node.member.sync()
    assert node.raft.commit_index == index
    assert node.take() == []
    node.later(TIMING.heartbeat_interval_ns)
    notified = [(peer, m["commit_index"]) for _, peer, m in node.take() if m["type"] == "append_entries"]
    assert notified == [(other, index)]


def test_a_follower_that_is_served_later_does_not_count():
    """Until a follower has the entry, the leader alone is not a majority."""
    node = Leader()
    index = node.propose()
    node.member.sync()
    assert node.raft.commit_index < index


@pytest.mark.parametrize("slow", ["follower", "own disk"])
def test_all_followers_are_asked_when_the_first_are_slow(slow):
    """If the first follower or the leader's own disk is slow, the others get the entry after a moment."""
    node = Leader()
    index = node.propose()
    (first,) = node.asked()
    (other,) = {"b", "c"} - {first}
    if slow == "follower":
        node.member.sync()
    else:
        node.answer(first, index)
    assert node.raft.next_deadline_ns() <= node.member.clock.now_ns() + PATIENCE_NS
    node.later(PATIENCE_NS + 1)
    assert node.asked() == {other}
    node.answer(other, index)
    assert node.raft.commit_index == index
    node.propose()
    assert other in node.asked()  # They get it immediately while the problem lasts.


def test_the_fastest_follower_is_asked_first():
    """The newest answers decide. A follower that has become slower gets entries later from then on."""
    node = Leader()
    for fast, slow in (("b", "c"), ("c", "b")):
        index = node.propose()
        node.later(TIMING.heartbeat_interval_ns)  # By now both have been sent the entry.
        node.answer(fast, index, MS)
        node.answer(slow, index, 2 * MS)
        node.member.sync()
        node.take()
        index = node.propose()
        assert node.asked() == {fast}
        node.answer(fast, index, MS)
        node.member.sync()


def test_a_follower_with_a_waiting_caller_is_asked_first_and_notified_immediately():
    """That follower needs the entry anyway, so the leader does not have to wake another one."""
    for waits in "bc":
        node = Leader()
        index = node.raft.propose(b"x")
        node.raft.want_commit(waits, index)
        node.member.step()
        assert node.asked() == {waits}
        node.member.sync()
        node.answer(waits, index)
        assert [(peer, m["commit_index"], m["probe"]) for _, peer, m in node.take()] == [(waits, index, 0)]


@pytest.mark.parametrize("payloads", [[b"x", b"y"], [b"x" * TIMING.lone_entry_bytes_max]])
def test_all_followers_get_several_or_large_entries_immediately(payloads):
    """Under load it costs little to ask all followers, and a commit does not depend on a single one."""
    node = Leader()
    for payload in payloads:
        node.raft.propose(payload)
    node.member.step()
    assert node.asked() == {"b", "c"}


def test_five_members_need_two_followers():
    """If one of the two loses its link, the leader asks another one."""
    node = Leader("abcde")
    node.propose()
    first = node.asked()
    assert len(first) == 2
    node.member.raft.peer_disconnected(min(first))
    node.member.step()
    assert len(node.asked()) == 1


@pytest.mark.parametrize("seed", range(10))
def test_nothing_is_lost_with_a_leader_while_a_follower_is_behind(seed):
    """One of the other members has everything that the leader committed, and only such a member can lead next."""
    cluster = Cluster(seed=seed, delay_ms=0.5)
    leader = cluster.elect()
    cluster.run_ms(100)
    payloads = [b"%d" % n for n in range(7)]
    for payload in payloads:
        cluster.propose(leader, payload)
        cluster.run_until(lambda: leader.raft.last_applied == leader.raft.journal.last_index, step_ms=0.5)
    assert min(len(cluster.payloads(i)) for i in cluster.ids) < len(payloads)
    cluster.crash(leader.id)
    cluster.run_until(lambda: all(cluster.payloads(i) == payloads for i in cluster.ids if i != leader.id))
