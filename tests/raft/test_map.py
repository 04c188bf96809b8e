"""Cluster maps in the log: which one is in effect, whose answers count, and how a cluster is bootstrapped.

Dissertation, chapter 4. Data directories take the place of its servers (raftstore/members/cluster_map.py).
"""

import pytest

from raftstore.members import LEARNER, ClusterMap
from raftstore.raft.pysyncobj_adapter import FOLLOWER, LEADER
from tests.support.raft_cluster import ELECTION_MS, LEASED, MS, Cluster, MapMember, Member, first_map
from tests.support.raft_messages import Alone, ack, append, chunks, entry, heartbeat, map_entry, request_vote, vote

SLOW = first_map("abc").with_settings({ELECTION_MS: 900})  # version 2
SMALL = SLOW.without_member("c")  # version 3


def founded(ids: str = "abc", seed: int = 0, delay_ms: float = 1) -> Cluster:
    """A cluster that was bootstrapped as in production."""
    cluster = Cluster(ids, seed=seed, new=True, delay_ms=delay_ms)
    cluster.connect_all()
    assert cluster.bootstrap()
    cluster.run_until(lambda: all(m.raft.last_applied > 1 for m in cluster.members.values()))
    return cluster


def change(cluster: Cluster, wanted: ClusterMap) -> Member:
    """Have the leader propose a map, and wait until it is committed."""
    leader = cluster.elect()
    leader.clock.ns = cluster.now
    assert leader.change_map(wanted) is None
    cluster.run_until(lambda: leader.journal.map_index <= leader.raft.commit_index)
    return leader


def commit(cluster: Cluster, payload: bytes) -> None:
    """Commit an entry at the leader, though some members are cut off."""
    leader = cluster.elect()
    index = cluster.propose(leader, payload)
    cluster.run_until(lambda: leader.raft.commit_index >= index)


def version(node: Alone) -> int:
    found = node.member.journal.map
    return found.version if found else 0


# --- which map is in effect -------------------------------------------------------------------------------------
def test_a_map_is_in_effect_from_the_append():
    """No member waits for the commit. Otherwise two leaders could count by different maps indefinitely."""
    node = Alone()
    node.hear("b", append(1, entries=[entry(1, 1), map_entry(2, 1, SLOW), map_entry(3, 1, SMALL)]))
    assert node.raft.commit_index == 0
    assert (version(node), node.raft.peer_ids, node.raft.seats) == (3, ("b",), {"a": 1, "b": 2})
    assert node.raft.timing.election_timeout_min_ns == 900 * MS


def test_the_previous_map_is_restored_when_the_log_is_truncated():
    """Another leader has replaced the entry, so this map was never committed."""
    node = Alone()
    node.hear("b", append(1, entries=[entry(1, 1), map_entry(2, 1, SLOW), map_entry(3, 1, SMALL)]))
    node.hear("b", append(2, (2, 1), [entry(3, 2)]))
    assert (version(node), node.raft.peer_ids) == (2, ("b", "c"))
    node.hear("b", append(3, (1, 1), [entry(2, 3)]))
    assert (version(node), node.raft.timing.election_timeout_min_ns) == (1, 300 * MS)
    node.restart()
    assert version(node) == 1


def test_a_snapshot_brings_its_map():
    """The log before it is gone, and with it the entry of the map."""
    node = Alone()
    for part in chunks([], 9, size=1000, cluster_map=SMALL):
        node.hear("b", part)
    assert (version(node), node.raft.peer_ids, node.raft.journal.last_index) == (3, ("b",), 9)
    node.restart()
    assert (version(node), node.raft.peer_ids) == (3, ("b",))


def test_a_newer_map_after_a_snapshot_stays_in_effect():
    """The snapshot holds an older map than the entries that this log keeps after it."""
    node = Alone()
    entries = [map_entry(1, 1, SLOW), *(entry(i, 1) for i in range(2, 10)), map_entry(10, 1, SMALL)]
    node.hear("b", append(1, entries=entries))
    for part in chunks([], 9, size=1000, cluster_map=SLOW):
        node.hear("b", part)
    assert (node.member.journal.base_index, node.raft.journal.last_index, version(node)) == (9, 10, 3)
    node.hear("b", append(2, (9, 1), [entry(10, 2)]))
    assert version(node) == 2
    node.restart()
    assert version(node) == 2


def test_a_map_outlives_the_entry_that_brought_it():
    """The node's own snapshot replaces the beginning of the log."""
    node = Alone()
    node.hear("b", append(1, entries=[map_entry(1, 1, SLOW), map_entry(2, 1, SMALL), entry(3, 1)], commit=3))
    node.member.snapshot()
    node.member.sync()
    assert (node.member.journal.base_index, version(node)) == (3, 3)
    node.restart()
    assert version(node) == 3


# --- seats ------------------------------------------------------------------------------------------------------
def test_an_empty_directory_counts_for_nothing_until_it_has_its_seat():
    """It has forgotten its votes and its log, so the cluster must not depend on either."""
    cluster = founded()
    leader = cluster.elect()
    cluster.commit(b"x")
    empty, other = (i for i in cluster.ids if i != leader.id)
    cluster.isolate(other)
    cluster.restart(empty, wiped=True)
    index = cluster.propose(leader, b"y")
    cluster.run_until(lambda: cluster[empty].raft.journal.last_index >= index)
    cluster.run_ms(1000, 5)
    assert leader.raft.commit_index < index
    assert leader.raft.role == FOLLOWER, "the answers of this directory do not keep a leader in office"

    cluster.connect_all()
    cluster.run_until(lambda: cluster[empty].raft.has_seat and cluster.leader() is not None)
    assert cluster.seats_changed == 2, "the former directory has lost the seat, and this one has got it"
    cluster.isolate(other)
    commit(cluster, b"z")


def test_a_directory_that_comes_back_still_has_its_seat():
    """For example, a volume was mounted late, and the node started with an empty directory."""
    cluster = founded()
    leader = cluster.elect()
    away, other = (i for i in cluster.ids if i != leader.id)
    cluster.isolate(other)
    disk = cluster[away].storage
    cluster.restart(away, wiped=True)
    cluster.run_ms(20)
    cluster.restart(away, disk=disk)
    commit(cluster, b"x")
    assert cluster.seats_changed == 0


def test_a_directory_inherits_no_answers_of_the_one_before():
    """A node briefly runs on another directory. That directory's answers do not count for the first one."""
    node = Alone()
    node.lead()
    node.hear("b", ack(1, 1))
    answers: list[int | None] = []
    assert node.raft.read_index(answers.append)
    node.member.step()
    beat = {"type": "heartbeat_response", "term": 1, "probe": node.raft._probe, "sent_ns": 0, "disk_is_fine": True}
    disk = node.cluster["b"].storage
    node.replace_disk("b")
    node.hear("b", beat)
    node.hear("b", ack(1, 1, probe=node.raft._probe))
    assert [row["match_index"] for row in node.raft.peer_status()] == [1, 0]
    node.replace_disk("b", disk)
    node.member.step()
    assert [row["match_index"] for row in node.raft.peer_status()] == [0, 0]
    assert answers == []
    node.hear("b", beat)
    assert answers == [1]


def test_a_directory_is_up_to_date_only_if_its_answers_would_count():
    """Until it reconnects, it has named no cluster, so its seat would be useless."""
    node = Alone()
    node.lead()
    node.replace_disk("c")
    for _ in range(3):
        node.cluster.now += 50 * MS
        node.hear("b", ack(1, 1))
        node.hear("c", ack(1, 1))
    assert node.raft.caught_up() == {("a", 1), ("b", 2)}


def test_a_new_leader_knows_immediately_who_is_up_to_date():
    """Otherwise it would refuse an operator's change for a moment, as if the others were away."""
    cluster = founded()
    cluster.crash("a")
    cluster.restart("a")
    leader = cluster.elect()
    assert leader.change_map(leader.journal.map.with_settings({"x": 1})) is None


def test_a_silent_member_is_not_up_to_date():
    """It may be dead although its connection is still open. Without it, the map must keep the others."""
    cluster = founded()
    leader = cluster.elect()
    silent, other = (i for i in cluster.ids if i != leader.id)
    cluster[silent].paused_until = cluster.now + 10_000 * MS
    cluster.run_ms(500, 5)
    leader.clock.ns = cluster.now
    assert {i for i, _ in leader.raft.caught_up()} == {leader.id, other}
    assert "would lose its majority" in leader.change_map(leader.journal.map.without_member(other))


def test_a_new_member_catches_up_first_and_then_gets_its_seat():
    """While it catches up, no commit waits for it."""
    cluster = founded()
    for number in range(20):
        cluster.commit(b"%d" % number)
    leader = cluster.elect()
    cluster.add("d")
    change(cluster, leader.journal.map.with_member(MapMember("d", "d:1")))
    assert "d" not in leader.raft.seats
    cluster.connect_all()
    cluster.run_until(lambda: cluster["d"].raft.has_seat)
    assert leader.raft.quorum == 3
    cluster.commit(b"x")
    assert cluster.payloads("d") == cluster.payloads(leader.id)


@pytest.mark.parametrize("is_read", [False, True])
def test_a_new_disk_gets_its_seat_under_load(is_read):
    """The log never stops growing, and answers take longer than a heartbeat interval."""
    cluster = founded(delay_ms=40)
    leader = cluster.elect()
    empty = next(i for i in cluster.ids if i != leader.id)
    cluster.restart(empty, wiped=True)

    def work() -> bool:
        cluster.propose(leader, b"x")
        if is_read:
            leader.raft.read_index(lambda index: None)
        return cluster[empty].raft.has_seat

    cluster.run_until(work, step_ms=2)


def test_a_leader_that_removes_its_last_follower_does_not_spin_while_its_disk_is_busy():
    cluster = founded("ab")
    leader = cluster.elect()
    (gone,) = leader.raft.peer_ids
    cluster.auto_sync = False
    leader.clock.ns = cluster.now
    leader.raft.propose(b"a lone entry")
    leader.step()
    assert leader.change_map(leader.journal.map.without_member(gone)) is None
    cluster.run_ms(20)
    assert leader.raft.next_deadline_ns() > leader.clock.now_ns()


def test_a_removed_member_no_longer_gets_entries():
    """It would learn of its removal before that is committed, and could not help the others elect a leader."""
    cluster = founded()
    leader = cluster.elect()
    gone, other = (i for i in cluster.ids if i != leader.id)
    cluster.sent = []
    leader.clock.ns = cluster.now
    assert leader.change_map(leader.journal.map.without_member(gone)) is None
    index = cluster.propose(leader, b"x")
    cluster.run_until(lambda: cluster[other].raft.last_applied >= index)
    assert [m for a, b, m in cluster.sent if (a, b) == (leader.id, gone)] == []
    assert [row["node"] for row in leader.raft.peer_status()] == [other]
    assert cluster[gone].journal.map.version == 1
    cluster.run_ms(3000, 5)
    assert cluster.leaders() == [leader.id], "and it disturbs nobody"


def test_a_leader_with_the_only_seat_replicates_to_the_others():
    """It commits without waiting for any answer."""
    cluster = founded("ab")
    leader = cluster.elect()
    other = next(i for i in cluster.ids if i != leader.id)
    change(cluster, leader.journal.map.without_member(other))
    change(cluster, leader.journal.map.with_member(MapMember(other, f"{other}:1", role=LEARNER)))
    assert leader.raft.quorum == 1
    cluster.connect_all()
    for number in range(3):
        cluster.commit(b"%d" % number)
    assert cluster.payloads(other) == cluster.payloads(leader.id)


def test_a_candidate_counts_only_seats():
    """A vote from a directory without a seat does not count."""
    node = Alone()
    node.cluster.now += 700 * MS
    node.member.step()
    node.replace_disk("b")
    answer = {"type": "pre_vote_response", "term": 0, "granted": True, "round": node.raft._pre_vote_round}
    node.hear("b", answer)
    assert node.raft.term == 0
    node.hear("c", answer)
    assert node.raft.term == 1
    node.hear("b", vote(1))
    assert node.raft.role != LEADER
    node.hear("c", vote(1))
    assert node.raft.role == LEADER


# --- the read lease -----------------------------------------------------------------------------------------------
def holds(node: Alone) -> bool:
    node.member.clock.ns = node.cluster.now
    return node.raft.holds_read_lease()


def sent_now(node: Alone) -> int:
    node.member.clock.ns = node.cluster.now
    return node.member.clock.now_ns()


def test_a_new_map_ends_the_read_lease_until_a_majority_has_it():
    """The others may still promise less than the new map says."""
    node = Alone(timing=LEASED)
    node.lead()
    node.hear("b", ack(1, 1, sent_ns=sent_now(node)))
    assert holds(node)
    node.raft.propose_map(map_entry(2, 1, SLOW)[0][1:])
    assert not holds(node)
    node.cluster.now += 10 * MS
    node.hear("b", ack(1, 1, sent_ns=sent_now(node)))
    assert not holds(node)
    node.hear("b", ack(1, 2, sent_ns=sent_now(node)))
    assert holds(node)
    node.cluster.now += 880 * MS
    assert holds(node)


def test_only_members_with_an_entry_of_the_leaders_term_count_for_the_read_lease():
    """Others may still hold an earlier leader's map, with a shorter timeout, after the common prefix of the logs."""
    node = Alone("abcde", timing=LEASED)
    node.hear("b", append(1, entries=[map_entry(1, 1, first_map("abcde").with_settings({"x": 1}))]))
    node.lead(2)
    sent = sent_now(node)
    for peer in "bc":
        node.hear(peer, ack(2, 2, sent_ns=sent))
    for peer in "de":
        node.hear(peer, ack(2, 1, sent_ns=sent))
    assert holds(node)
    node.cluster.now += 200 * MS
    for peer in "de":
        node.hear(peer, ack(2, 1, sent_ns=sent_now(node)))
    node.cluster.now += 94 * MS
    assert not holds(node)


@pytest.mark.parametrize("message", [append(1, entries=[map_entry(1, 1, SLOW)]), *chunks([], 9, 1, 1000, SLOW)])
def test_a_member_that_acknowledges_a_longer_timeout_promises_it_immediately(message):
    """The leader counts by the new map from this answer on."""
    node = Alone()
    node.hear("b", message)
    node.member.outbox.release()
    node.cluster.now += 899 * MS
    assert True not in [m.get("granted") for m in node.hear("c", request_vote(9, (99, 9)))]
    node.cluster.now += 1 * MS
    assert [m["granted"] for m in node.hear("c", request_vote(9, (99, 9)))] == [True]


# --- the bootstrap ------------------------------------------------------------------------------------------------
def begin(cluster: Cluster, limit_ms: int = 4000) -> bool:
    """Have an operator keep trying to bootstrap a cluster. Returns whether all nodes eventually serve."""
    for _ in range(limit_ms // 5):
        for i in cluster.ids:
            if not cluster[i].up:
                cluster.restart(i, connect=False)
        cluster.connect_all()
        cluster.bootstrap()
        cluster.step_ms(5)
        if all(m.raft.last_applied > 1 for m in cluster.members.values()):
            return True
    return False


def clusters(cluster: Cluster) -> set[str]:
    """The clusters in which anything was committed."""
    return {m.raft.cluster_id for m in cluster.members.values() if m.raft.commit_index}


@pytest.mark.parametrize("who", "abc")
@pytest.mark.parametrize("steps", range(18))
def test_an_interrupted_bootstrap_continues(who, steps):
    """A node crashes at some moment, and comes back with its directory."""
    cluster = Cluster(new=True)
    cluster.connect_all()
    cluster.bootstrap()
    cluster.run_ms(steps)
    cluster.crash(who)
    cluster.run_ms(50)
    assert begin(cluster)
    assert len(clusters(cluster)) == 1


@pytest.mark.parametrize("who", "abc")
@pytest.mark.parametrize("steps", range(18))
def test_a_directory_that_is_lost_during_the_bootstrap_makes_no_second_cluster(who, steps):
    """Either the cluster is bootstrapped, or no node leads until all nodes start with an empty directory."""
    cluster = Cluster(new=True)
    cluster.connect_all()
    cluster.bootstrap()
    cluster.run_ms(steps)
    cluster.restart(who, wiped=True)
    is_served = begin(cluster)
    assert len(clusters(cluster)) == is_served
    if not is_served:
        for i in cluster.ids:
            cluster.crash(i)
        for i in cluster.ids:
            cluster.restart(i, wiped=True)
        assert begin(cluster)
        assert len(clusters(cluster)) == 1


def test_a_bootstrap_never_revokes_a_vote():
    """The term and the vote of a node stay when it learns of its cluster."""
    cluster = Cluster(new=True, auto_sync=False)
    node = cluster["b"]
    cluster.connect_all()
    node.raft.receive("a", request_vote(1))
    assert (node.raft.term, node.raft.journal.voted_for) == (1, "a")
    node.raft.receive("c", {"type": "first_map", "term": 1, "entry": map_entry(1, 1, first_map("abc"))[0][1:]})
    assert (node.raft.cluster_id, node.raft.term, node.raft.journal.voted_for) == ("c" * 32, 1, "a")


def test_the_first_map_may_arrive_twice():
    """The bootstrapping node resends it if it reconnects before the node has the first copy on disk."""
    cluster = Cluster(new=True, auto_sync=False)
    node = cluster["b"]
    cluster.connect_all()
    for _ in range(2):
        node.raft.receive("a", {"type": "first_map", "term": 1, "entry": map_entry(1, 1, first_map("abc"))[0][1:]})
    assert (node.raft.cluster_id, node.raft.journal.last_index) == ("c" * 32, 1)


def test_no_other_node_leads_a_cluster_that_is_not_bootstrapped():
    """The others have stored the first map, but they do not know whether everyone has."""
    cluster = Cluster(new=True)
    cluster.connect_all()
    cluster.bootstrap()
    cluster.run_until(lambda: cluster["b"].known_cluster != "" != cluster["c"].known_cluster)
    cluster.crash("a")
    cluster.run_ms(3000, 5)
    assert cluster.leaders() == []
    assert {cluster[i].raft.term for i in "bc"} == {1}


def test_a_node_of_another_cluster_is_ignored():
    """It has the same name, because two clusters were bootstrapped with one configuration."""
    node = Alone()
    node.raft.peer_connected("b", 2, "d" * 32)
    assert node.hear("b", append(7, entries=[entry(1, 7)])) == []
    assert node.hear("b", request_vote(7)) == []
    assert (node.raft.term, node.raft.journal.last_index) == (0, 0)
    node.raft.peer_connected("b", 2, "c" * 32)
    assert node.hear("b", heartbeat(7)) != []
