"""A follower catches up over a slow or long link, with the default timing and the default sizes of messages."""

import pytest

from raftstore.raft import pacing
from raftstore.raft.journal import DiskState
from raftstore.raft.pysyncobj_adapter import RaftTiming
from tests.support.raft_cluster import MS, Cluster

MBIT = 125_000  # bytes per second
ENTRY = bytes(1_000)
STEP_MS = 5
FAR = "c"

by_snapshot_or_log = pytest.mark.parametrize("is_compacted", [True, False], ids=["snapshot", "log"])


def behind(size_bytes, *, is_compacted=True, ids="abc", delay_ms=1):
    """Return a cluster and its leader. The member FAR is cut off, and lacks this much."""
    cluster = Cluster(ids, timing=RaftTiming(), delay_ms=delay_ms)
    leader = cluster.elect("a")
    cluster.commit(b"first")
    cluster.isolate(FAR)
    write(cluster, leader, size_bytes)
    if is_compacted:
        compact(cluster, leader)
    cluster.carried.clear()
    return cluster, leader


def write(cluster, leader, size_bytes):
    for _ in range(size_bytes // len(ENTRY)):
        leader.raft.propose(ENTRY)
    cluster.run_until(lambda: leader.raft.last_applied == leader.journal.last_index, step_ms=STEP_MS)


def compact(cluster, leader):
    leader.snapshot()
    cluster.run_ms(2 * STEP_MS, STEP_MS)


def catch_up(cluster, leader, limit_ms, each_step=lambda: None, step_ms=STEP_MS):
    def has_caught_up():
        each_step()
        return cluster[FAR].journal.durable_index == leader.journal.last_index

    cluster.run_until(has_caught_up, limit_ms, step_ms)


@by_snapshot_or_log
@pytest.mark.parametrize("rate", [MBIT // 4, MBIT, 8 * MBIT])
def test_a_slow_link_carries_everything_once_at_nearly_its_full_rate(rate, is_compacted):
    size_bytes = 4 * rate
    cluster, leader = behind(size_bytes, is_compacted=is_compacted)
    cluster.bytes_per_s[FAR] = rate
    cluster.connect_all()
    catch_up(cluster, leader, 4_800)
    assert cluster.carried[FAR] < 1.1 * size_bytes


@by_snapshot_or_log
def test_a_follower_keeps_its_leader_while_it_catches_up(is_compacted):
    cluster, leader = behind(500_000, is_compacted=is_compacted)
    cluster.bytes_per_s[FAR] = MBIT
    cluster.connect_all()
    cluster.run_until(lambda: cluster[FAR].raft.leader_id == leader.id, step_ms=STEP_MS)
    followed = set()
    catch_up(cluster, leader, 30_000, lambda: followed.add(cluster[FAR].raft.leader_id))
    assert followed == {leader.id}


@by_snapshot_or_log
@pytest.mark.parametrize("delay_ms", [1, 20])
def test_a_leader_whose_majority_needs_the_slow_follower_stays_leader(is_compacted, delay_ms):
    cluster, leader = behind(500_000, is_compacted=is_compacted, delay_ms=delay_ms)
    term = leader.raft.term
    cluster.bytes_per_s[FAR] = MBIT
    cluster.connect_all()
    cluster.crash("b")
    catch_up(cluster, leader, 30_000)
    assert (cluster.leaders(), leader.raft.term) == ([leader.id], term)


@pytest.mark.parametrize("entry_bytes", [10_000, 16_000, 24_000])
@pytest.mark.parametrize("burst_bytes", [32 << 10, 64 << 10])
def test_large_entries_that_pass_in_a_shapers_burst_cause_no_election(entry_bytes, burst_bytes):
    cluster, leader = behind(0, is_compacted=False)
    for _ in range(300_000 // entry_bytes):
        leader.raft.propose(bytes(entry_bytes))
    cluster.run_until(lambda: leader.raft.last_applied == leader.journal.last_index, step_ms=STEP_MS)
    term = leader.raft.term
    cluster.bytes_per_s[FAR], cluster.burst_bytes = MBIT, burst_bytes
    cluster.connect_all()
    cluster.crash("b")
    catch_up(cluster, leader, 30_000, step_ms=2)  # A round trip takes two steps, so the follower is near.
    assert (cluster.leaders(), leader.raft.term) == ([leader.id], term)


def test_a_link_that_becomes_slow_gets_no_copies_of_the_chunks_in_transit():
    cluster, leader = behind(1_000_000, delay_ms=10)
    cluster.connect_all()
    cluster.run_until(lambda: len(cluster[FAR].storage.received) > 300_000)
    cluster.bytes_per_s[FAR] = MBIT
    catch_up(cluster, leader, 7_000)
    assert cluster.carried[FAR] < 1_100_000


@pytest.mark.parametrize("entry_bytes", [8_000, 20_000])
def test_a_route_that_gets_longer_is_not_taken_for_a_slow_link(entry_bytes):
    cluster, leader = behind(0, is_compacted=False, delay_ms=10)
    for _ in range(3_000_000 // entry_bytes):
        leader.raft.propose(bytes(entry_bytes))
    cluster.run_until(lambda: leader.raft.last_applied == leader.journal.last_index, step_ms=STEP_MS)
    cluster.connect_all()
    cluster.run_until(lambda: cluster.carried[FAR] > 3 * entry_bytes)
    cluster.delay_ns = 60 * MS
    catch_up(cluster, leader, 4_000)


def test_a_burst_of_new_entries_crosses_a_slow_link_once():
    cluster, leader = behind(0, is_compacted=False)
    cluster.connect_all()
    cluster.commit(b"in step")
    cluster.bytes_per_s[FAR] = MBIT
    for _ in range(3):
        write(cluster, leader, 100_000)
    catch_up(cluster, leader, 30_000)
    assert cluster.carried[FAR] < 330_000


def test_chunks_that_the_follower_ignored_are_sent_again_over_a_slow_link():
    cluster, leader = behind(300_000)
    cluster.bytes_per_s[FAR] = MBIT
    cluster.connect_all()
    cluster.run_ms(500, STEP_MS)
    cluster[FAR].storage.disk = DiskState.STALLED
    cluster.run_ms(200, STEP_MS)
    cluster[FAR].storage.disk = DiskState.FINE
    catch_up(cluster, leader, 4_000)
    assert cluster.carried[FAR] < 1.4 * 300_000


@by_snapshot_or_log
def test_a_long_fast_link_is_filled_as_quickly_as_tcp_fills_it(is_compacted):
    """TCP's slow start needs eight round trips for 2 MB. Three more go to the probes and to the disk."""
    cluster, leader = behind(2_000_000, is_compacted=is_compacted, delay_ms=30)
    cluster.connect_all()
    catch_up(cluster, leader, 11 * 60)


def test_a_large_entry_that_arrives_just_in_time_opens_the_window_at_the_rate_of_its_ramp():
    """Otherwise a long link would carry only one such entry in each round trip."""
    pacer = pacing.Pacer()
    pacer.answered(0, 80 * MS, is_heartbeat=True, queue_max_ns=75 * MS)
    first_bytes = pacer.piece_bytes
    pacer.sent(10 * pacing.FAR.first_bytes, 80 * MS)
    pacer.answered(80 * MS, 230 * MS, is_heartbeat=False, queue_max_ns=75 * MS)
    assert pacer.piece_bytes == first_bytes * pacing.FAR.growth_max


def test_a_route_that_becomes_longer_is_not_taken_for_a_queue():
    """With the smallest window the transfer would take a minute and a half."""
    cluster, leader = behind(3_000_000)
    cluster.connect_all()
    cluster.run_until(lambda: len(cluster[FAR].storage.received) > 0)
    cluster.delay_ns = 60 * MS
    catch_up(cluster, leader, 4_000)


def test_a_slow_disk_is_not_taken_for_a_slow_link():
    cluster, leader = behind(2_000_000, is_compacted=False)
    cluster.auto_sync = False
    cluster.connect_all()
    for _ in range(10):
        cluster.run_ms(200, STEP_MS)
        cluster[FAR].sync()
    assert cluster[FAR].journal.durable_index == leader.journal.last_index


def receiving():
    """Return a cluster and its leader, in the middle of a transfer to FAR. The leader has written on since."""
    cluster, leader = behind(300_000)
    cluster.bytes_per_s[FAR] = MBIT
    cluster.connect_all()
    cluster.run_ms(200, STEP_MS)
    write(cluster, leader, 200_000)
    return cluster, leader


def test_the_log_is_kept_from_the_snapshot_that_is_being_sent():
    _, leader = receiving()
    assert leader.raft.base_for_transfers(leader.raft.last_applied, 250_000) == leader.journal.base_index


def test_the_log_is_kept_until_the_follower_has_the_entries_after_its_snapshot():
    cluster, leader = receiving()
    last = leader.raft.last_applied
    cluster.run_until(lambda: cluster[FAR].raft.snapshots_installed == 1, step_ms=STEP_MS)
    cluster.run_ms(500, STEP_MS)
    assert leader.journal.base_index < leader.raft.base_for_transfers(last, 250_000) <= cluster[FAR].journal.last_index
    catch_up(cluster, leader, 3_000)
    assert leader.raft.base_for_transfers(last, 250_000) == last


def test_the_log_that_is_kept_for_a_transfer_is_bounded():
    _, leader = receiving()
    assert leader.raft.base_for_transfers(leader.raft.last_applied, 150_000) == leader.raft.last_applied


def test_no_log_is_kept_for_a_follower_that_has_gone():
    cluster, leader = receiving()
    cluster.crash(FAR)
    assert leader.raft.base_for_transfers(leader.raft.last_applied, 250_000) == leader.raft.last_applied


def test_a_second_follower_gets_the_snapshot_that_is_already_being_sent():
    """Storage keeps one replaced file readable. With two files, each transfer could make the other start over."""
    cluster, leader = behind(0, is_compacted=False, ids="abcde")
    cluster.isolate("d")
    write(cluster, leader, 300_000)
    compact(cluster, leader)
    cluster.bytes_per_s[FAR] = MBIT
    cluster.connect(leader.id, FAR)
    write(cluster, leader, 10_000)
    cluster.run_ms(200, STEP_MS)
    leader.snapshot(keep=100)
    cluster.run_ms(2 * STEP_MS, STEP_MS)
    cluster.connect(leader.id, "d")
    cluster.run_until(lambda: cluster["d"].raft.snapshots_installed == 1, step_ms=STEP_MS)
    assert cluster["d"].storage.snapshot == cluster[FAR].storage.incoming


def test_the_status_shows_how_much_of_a_snapshot_has_arrived():
    cluster, leader = receiving()
    near, far = leader.raft.peer_status()
    assert "snapshot_bytes" not in near
    assert 0 < far["snapshot_bytes"] <= len(cluster[FAR].storage.received)
    catch_up(cluster, leader, 5_000)
    assert "snapshot_bytes" not in leader.raft.peer_status()[1]
