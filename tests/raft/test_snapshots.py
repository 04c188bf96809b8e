"""Snapshot transfer and compaction: Raft paper, section 7."""

import pytest

from raftstore.raft.pysyncobj_adapter import InvariantViolation, RaftTiming
from tests.support.raft_cluster import MS, Cluster
from tests.support.raft_messages import Alone, ack, append, chunks, entry, heartbeat

STATE = [[index, b"value %d" % index] for index in range(1, 9)]


def matches(answers):
    return [m["match"] for m in answers if m["type"] == "snapshot_response"]


def offsets(answers):
    return [m["offset"] for m in answers if m["type"] == "snapshot_response"]


def test_installs_a_complete_snapshot_and_then_acknowledges():
    """The follower acknowledges the snapshot only after it has checked and synced all of it."""
    node = Alone()
    parts = chunks(STATE, 9)
    for part in parts[:-1]:
        assert matches(node.hear("b", part)) == [0]
    node.hear_only("b", parts[-1])
    assert matches([m for _, _, m in node.take()]) == [], "nothing is promised before the disk is done"
    assert node.raft.last_applied == 0
    node.member.sync()
    node.member.outbox.release()
    assert matches([m for _, _, m in node.take()]) == [9]
    assert (node.raft.last_applied, node.raft.commit_index, node.member.state) == (9, 9, STATE)
    node.restart()
    assert (node.raft.last_applied, node.member.state) == (9, STATE)


def test_an_older_snapshot_rolls_nothing_back():
    """The follower answers that it already has everything (H20)."""
    node = Alone()
    node.hear("b", append(1, entries=[entry(i, 1) for i in range(1, 13)], commit=12))
    applied = list(node.member.state)
    for part in chunks(STATE, 9):
        assert matches(node.hear("b", part)) == [12]
    assert node.member.state == applied
    assert node.raft.snapshots_installed == 0


def test_snapshot_messages_commit_nothing():
    """A part of a snapshot verifies no entry, so uncommitted entries stay uncommitted (H1)."""
    node = Alone()
    node.hear("b", append(1, entries=[entry(i, 1) for i in range(1, 4)]))
    node.hear("b", chunks(STATE, 9)[0])
    assert (node.raft.commit_index, node.member.applied) == (0, [])


def test_a_lost_chunk_is_noticed_and_sent_again():
    """Each answer says where the sender should continue."""
    node = Alone()
    parts = chunks(STATE, 9)
    assert offsets(node.hear("b", parts[0])) == [10]
    assert offsets(node.hear("b", parts[2])) == [10]
    assert offsets(node.hear("b", parts[1])) == [20]


def test_a_damaged_snapshot_is_discarded_and_not_acknowledged():
    """A wrong checksum leaves the follower as it was, and the next attempt can succeed (H15)."""
    node = Alone()
    for part in chunks(STATE, 9):
        node.hear("b", {**part, "sha256": b"x" * 32})
    assert (node.raft.last_applied, node.raft.snapshots_installed) == (0, 0)
    for part in chunks(STATE, 9):
        node.hear("b", part)
    assert node.member.state == STATE


def test_entries_after_the_snapshot_are_kept():
    """This holds if the log has the snapshot's last entry (section 7, figure 13)."""
    node = Alone()
    node.hear("b", append(1, entries=[entry(i, 1) for i in range(1, 13)]))
    for part in chunks(STATE, 9):
        node.hear("b", part)
    assert (node.member.journal.base_index, node.raft.journal.last_index) == (9, 12)
    node.restart()
    assert (node.member.journal.base_index, node.raft.journal.last_index) == (9, 12)


def test_a_log_that_differs_is_dropped_entirely():
    """The log does not have the snapshot's last entry, so all of its entries may be wrong."""
    node = Alone()
    node.hear("b", append(1, entries=[entry(i, 1) for i in range(1, 13)]))
    for part in chunks(STATE, 9, term=2):
        node.hear("c", part)
    assert (node.member.journal.base_index, node.raft.journal.last_index, node.raft.journal.last_term) == (9, 9, 2)
    node.restart()
    assert (node.raft.journal.last_index, node.raft.journal.last_term) == (9, 2)


def test_entries_of_the_same_step_reach_storage_before_the_snapshot():
    """An append and the last part of the snapshot arrive together. Memory and disk must end with the same log."""
    node = Alone()
    parts = chunks(STATE, 9)
    for part in parts[:-1]:
        node.hear("b", part)
    node.raft.receive("b", append(1, entries=[entry(i, 1) for i in range(1, 13)]))
    node.raft.receive("b", parts[-1])
    node.member.step()
    node.member.sync()
    node.member.outbox.release()
    node.member.sync()
    assert node.raft.journal.last_index == 12
    node.restart()
    assert (node.member.journal.base_index, node.raft.journal.last_index) == (9, 12)


def test_appends_wait_while_a_snapshot_is_installed():
    """The log is about to be replaced. So the follower stores, acknowledges and applies nothing meanwhile."""
    node = Alone()
    for part in chunks(STATE, 9):
        node.hear_only("b", part)
    node.take()
    node.hear_only("b", append(1, entries=[entry(1, 1)], commit=1))
    node.hear_only("b", chunks(STATE, 9)[-1])
    assert (node.take(), node.member.applied) == ([], [])
    node.member.sync()
    assert node.raft.last_applied == 9


def behind(seed=3, size=60):
    """A cluster in which one follower needs a snapshot of several parts."""
    cluster = Cluster(seed=seed)
    leader = cluster.elect()
    away = next(i for i in cluster.ids if i != leader.id)
    cluster.isolate(away)
    for n in range(size):
        cluster.propose(leader, b"entry number %d" % n)
        cluster.run_ms(2)
    leader.snapshot()
    cluster.run_ms(10)
    assert leader.journal.base_index > cluster[away].raft.journal.last_index
    return cluster, leader, away


def installs(cluster, to):
    return [m for _, b, m in cluster.sent if b == to and m["type"] == "install_snapshot"]


def test_a_follower_behind_the_log_gets_the_snapshot():
    """Afterwards it gets entries again."""
    cluster, leader, away = behind()
    cluster.connect_all()
    cluster.run_until(lambda: cluster[away].raft.last_applied == leader.raft.last_applied, 1000)
    assert cluster[away].raft.snapshots_installed == 1
    cluster.commit(b"after")
    assert cluster.payloads(away) == cluster.payloads(leader.id)


def test_a_transfer_resumes_where_the_link_broke():
    """After a reconnect the leader sends only the missing parts."""
    cluster, leader, away = behind()
    cluster.sent = []
    cluster.connect(leader.id, away)
    cluster.run_until(lambda: len(cluster[away].storage.received) > 600, 1000)
    cluster.cut(leader.id, away)
    held = len(cluster[away].storage.received)
    cluster.sent.clear()
    cluster.connect(leader.id, away)
    cluster.run_until(lambda: cluster[away].raft.last_applied == leader.raft.last_applied, 1000)
    window = cluster.timing.snapshot_window_chunks
    resent = [m["offset"] for m in installs(cluster, away) if m["offset"] < held]
    assert len(resent) <= window, "the first window asks, the rest goes on from what is held"


def test_a_lost_window_is_sent_again():
    """The leader repeats lost parts after an election timeout."""
    cluster, leader, away = behind()
    lost = []
    cluster.dropped = lambda a, b, m: m["type"] == "install_snapshot" and len(lost) < 3 and not lost.append(m)
    cluster.connect(leader.id, away)
    cluster.run_until(lambda: cluster[away].raft.last_applied == leader.raft.last_applied, 2000)
    assert len(lost) == 3


def test_the_window_is_bounded():
    """If the follower does not answer, the leader stops after a bounded number of parts."""
    cluster, leader, away = behind()
    cluster.sent = []
    cluster.dropped = lambda a, b, m: m["type"] == "snapshot_response"
    cluster.connect(leader.id, away)
    cluster.run_ms(cluster.timing.election_timeout_max_ns // MS - 50)
    assert len(installs(cluster, away)) == cluster.timing.snapshot_window_chunks


def test_a_newer_snapshot_does_not_restart_a_transfer():
    """Otherwise a transfer might never end, if it takes longer than the time between two snapshots."""
    cluster, leader, away = behind()
    cluster.sent = []
    cluster.delay_ns = 20 * MS
    cluster.connect(leader.id, away)
    cluster.run_ms(100)
    first = installs(cluster, away)[0]["index"]
    cluster.propose(leader, b"more")
    cluster.run_ms(60)
    leader.snapshot(keep=100)
    cluster.run_until(lambda: cluster[away].raft.snapshots_installed == 1, 3000)
    assert {m["index"] for m in installs(cluster, away)} == {first}
    cluster.run_until(lambda: cluster[away].raft.last_applied == leader.raft.last_applied, 1000)


def test_a_bad_copy_is_sent_again_from_the_start():
    """The follower's disk refuses the first copy and takes the second one."""
    cluster, leader, away = behind()
    cluster[away].storage.fail_installs = 1
    cluster.connect(leader.id, away)
    cluster.run_until(lambda: cluster[away].raft.last_applied == leader.raft.last_applied, 3000)


def test_the_log_is_compacted_only_up_to_a_durable_snapshot():
    """Compaction is refused without a snapshot, and beyond the last applied entry."""
    node = Alone()
    node.hear("b", append(1, entries=[entry(i, 1) for i in range(1, 5)], commit=4))
    with pytest.raises(InvariantViolation):
        node.raft.compact(3)
    node.member.snapshot()
    assert node.member.journal.base_index == 0
    node.member.sync()
    assert node.member.journal.base_index == 4
    with pytest.raises(InvariantViolation):
        node.raft.compact(5)


def test_a_stale_snapshot_answer_moves_nothing_back():
    """An answer that belongs to an older transfer does not change what the leader knows of the follower."""
    node = Alone()
    node.lead()
    node.hear("b", ack(1, 1))
    answer = {"type": "snapshot_response", "term": 1, "probe": 0, "sent_ns": 0, "disk_is_fine": True}
    node.hear("b", answer | {"index": 77, "match": 0, "offset": 5})
    assert [row["match_index"] for row in node.raft.peer_status()] == [1, 0]


def test_a_deposed_leaders_chunk_is_answered_with_the_term():
    """The follower installs nothing."""
    node = Alone()
    node.hear("b", heartbeat(5))
    out = node.hear("c", chunks(STATE, 9)[0])
    assert [(m["term"], m["match"], m["offset"]) for m in out] == [(5, 0, 0)]


def test_a_follower_that_can_store_nothing_is_not_flooded():
    """Its disk is full, so it answers that it has nothing. The leader retries, but only slowly."""
    cluster, leader, away = behind()
    cluster[away].storage.receive = lambda snapshot, offset, data: 0
    cluster.sent = []
    cluster.connect(leader.id, away)
    cluster.run_ms(2000)
    rounds = 2000 * MS // cluster.timing.election_timeout_max_ns + 1
    assert len(installs(cluster, away)) <= rounds * cluster.timing.snapshot_window_chunks
    del cluster[away].storage.receive
    cluster.run_until(lambda: cluster[away].raft.last_applied == leader.raft.last_applied, 3000)


def test_chunks_respect_the_bound_for_appends():
    """If messages are configured to be small, the parts of a snapshot are small too."""
    cluster, leader, away = behind()
    leader.raft.timing = RaftTiming(append_bytes_max=50)
    cluster.sent = []
    cluster.connect(leader.id, away)
    cluster.run_until(lambda: cluster[away].raft.last_applied == leader.raft.last_applied, 2000)
    assert max(len(m["data"]) for m in installs(cluster, away)) == 50
