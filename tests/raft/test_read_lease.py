"""The read lease: while the leader cannot have been replaced, it reads from memory (dissertation, section 6.4.1)."""

from dataclasses import replace

import pytest

from raftstore.raft.pysyncobj_adapter import LEADER
from tests.support.raft_cluster import LEASED, MS, Cluster
from tests.support.raft_messages import Alone, ack, append, entry, heartbeat, pre_vote, request_vote


def leading(ids: str = "abc") -> Alone:
    """A leader whose first entry is not committed yet."""
    node = Alone(ids, timing=LEASED)
    node.lead()
    return node


def sent_now(node: Alone) -> int:
    """The leader's clock, as a message that it sends now would contain it."""
    node.member.clock.ns = node.cluster.now
    return node.member.clock.now_ns()


def holds(node: Alone) -> bool:
    node.member.clock.ns = node.cluster.now
    return node.raft.holds_read_lease()


def test_the_lease_runs_from_when_the_acknowledged_message_was_sent():
    """The voter's promise begins with its answer, so the leader counts from its own earlier message."""
    node = leading()
    sent = sent_now(node)
    node.cluster.now += 200 * MS
    assert not holds(node)
    node.hear("b", ack(1, 1, sent_ns=sent))
    assert holds(node)
    node.cluster.now += 94 * MS - 1
    assert holds(node)
    node.cluster.now += 1
    assert not holds(node)


def test_a_read_within_it_is_answered_immediately_and_one_beyond_it_asks_a_majority():
    """Without the lease the read has no answer yet."""
    node = leading()
    node.hear("b", ack(1, 1, sent_ns=sent_now(node)))
    answers: list[int | None] = []
    assert node.raft.read_index(answers.append) and answers == [1]
    node.cluster.now += 294 * MS
    node.member.clock.ns = node.cluster.now
    assert node.raft.read_index(answers.append) and answers == [1]


def test_there_is_no_lease_before_an_entry_of_the_current_term_is_committed():
    """Before that, the leader does not know everything that earlier leaders committed."""
    node = leading()
    node.hear("b", ack(1, 0, sent_ns=sent_now(node)))
    assert node.raft.role == LEADER and not holds(node)
    node.hear("b", ack(1, 1, sent_ns=sent_now(node)))
    assert holds(node)


def test_five_members_need_two_answers():
    """One answer is not enough, and a member that lost its disk does not count."""
    node = leading("abcde")
    sent = sent_now(node)
    for peer in "bc":
        node.hear(peer, ack(1, 1, sent_ns=sent))
    assert holds(node)
    node.cluster.now += 294 * MS
    sent = sent_now(node)
    node.hear("b", ack(1, 1, sent_ns=sent))
    node.replace_disk("d")
    node.hear("d", ack(1, 1, sent_ns=sent))
    assert not holds(node)
    node.hear("e", ack(1, 1, sent_ns=sent))
    assert holds(node)


def test_it_ends_with_the_leadership():
    """A leader that learns of a higher term no longer has a lease."""
    node = leading()
    node.hear("b", ack(1, 1, sent_ns=sent_now(node)))
    assert holds(node)
    node.hear("c", heartbeat(2))
    assert not holds(node)


def test_there_is_no_lease_while_a_commit_is_not_applied_here():
    """Another node could answer its caller before this leader could show the result."""
    node = leading()
    node.raft.timing = replace(LEASED, apply_entries_max=1)
    node.hear("b", ack(1, 1, sent_ns=sent_now(node)))
    for number in range(4):
        node.raft.propose(b"%d" % number)
    node.member.sync()
    node.take()
    node.hear("b", ack(1, 5, sent_ns=sent_now(node)))
    behind = 0
    while node.raft.last_applied < 5:
        behind += 1
        assert node.raft.commit_index == 5 and not holds(node)
        node.member.step()
    assert behind and holds(node)


def test_a_leader_that_requested_a_transfer_has_no_lease_for_the_rest_of_its_term():
    """The request may arrive at any time, and from then on the voters may elect another leader."""
    node = leading()
    node.hear("b", ack(1, 1, sent_ns=sent_now(node)))
    assert node.raft.transfer_leadership("b") == "b"
    assert holds(node)  # The target has not been asked yet.
    node.take()
    node.member.step()
    assert [m["type"] for _, _, m in node.take() if m["type"] == "timeout_now"] == ["timeout_now"]
    assert not holds(node)
    node.cluster.now += 700 * MS
    for peer in "bc":
        node.hear(peer, ack(1, 1, sent_ns=sent_now(node)))
    assert node.raft.role == LEADER and not node.raft.is_transferring
    assert not holds(node)
    node.lead(2) if node.raft.role != LEADER else None
    node.hear("c", heartbeat(2))
    node.lead(3)
    node.hear("b", ack(3, node.raft.journal.last_index, sent_ns=sent_now(node)))
    assert holds(node)  # This is a new term.


@pytest.mark.parametrize("question", [request_vote(9, (1, 1)), pre_vote(9, (1, 1))])
def test_a_restarted_member_supports_no_candidate_against_a_leader_that_it_may_have_answered(question):
    """It waits for the minimum election timeout after its start, unless no leader can have relied on it."""
    node = Alone()
    node.restart()
    assert [m["granted"] for m in node.hear("c", question)] == [True]
    node = Alone()
    node.hear("b", append(1, entries=[entry(1, 1)]))
    node.restart()
    node.cluster.now += 299 * MS
    assert True not in [m["granted"] for m in node.hear("c", question)]
    node.cluster.now += 1 * MS
    assert [m["granted"] for m in node.hear("c", question)] == [True]


@pytest.mark.parametrize("seed", range(10))
def test_a_leader_that_is_cut_off_has_no_lease_when_another_one_leads(seed):
    """Each seed has other election timeouts."""
    cluster = Cluster(seed=seed, timing=LEASED)
    old = cluster.elect()
    cluster.commit(b"x")
    cluster.isolate(old.id)
    cluster.run_until(lambda: any(cluster[i].raft.role == LEADER for i in cluster.ids if i != old.id), 5_000)
    old.clock.ns = cluster.now
    assert not old.raft.holds_read_lease()
