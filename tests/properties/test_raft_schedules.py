"""Random schedules for `raftstore.raft`: it stays safe throughout, and makes progress once the faults stop.

A failure names its mode and seed. `raft_schedules.run(seed, mode)` repeats it.
"""

import pytest

from raftstore.members import why_not_change
from raftstore.raft.journal import HardenedJournal
from raftstore.raft.messages import Outbox
from raftstore.raft.node import HardenedSyncObj
from raftstore.raft.pysyncobj_adapter import LEADER
from tests.support import raft_cluster
from tests.support.effort import some_of
from tests.support.raft_schedules import MODES, Checker, SafetyViolation, run

pytestmark = pytest.mark.slow

SEEDS = range(9, 21)


@pytest.mark.parametrize("mode", MODES)
def test_random_schedules_are_safe_and_converge(mode):
    """Each term has one leader, logs match, and no committed entry is lost or changed. In the end all nodes agree."""
    committed = leaders = reads = wiped = 0
    for count, seed in enumerate(SEEDS, 1):
        checker: Checker = run(seed, mode).checker
        committed += len(checker.committed)
        leaders += len(checker.leader_of)
        reads += checker.reads
        wiped += checker.wiped
        has_seen_enough = committed > 500 and leaders > 2 * count and reads > 50 and (wiped > 5 or not MODES[mode].wipe)
        if has_seen_enough and count >= len(some_of(SEEDS)):
            return
    pytest.fail(f"the schedules did too little: {committed=}, {leaders=}, {reads=}, {wiped=}")


def test_the_same_seed_gives_the_same_run():
    """So every failure can be reproduced."""
    one, two = run(11, "wipe-late-5"), run(11, "wipe-late-5")
    assert one.checker.committed == two.checker.committed
    assert one.cluster.now == two.cluster.now


def fails_within(seeds: int, *modes: str, first: int = 0, **kwargs: object) -> bool:
    """Return whether one of this many seeds fails. To save time, the search starts at `first`, which failed before."""
    for mode in modes:
        for seed in (*range(first, seeds), *range(first)):
            try:
                run(seed, mode, **kwargs)
            except SafetyViolation:
                return True
    return False


def test_the_checker_sees_votes_that_are_not_durable(monkeypatch):
    """Sends every message before the disk has what it promises. Some schedule must then lose something."""

    def release_at_once(self):
        self._journal.submit()
        fresh, self._fresh = self._fresh, []
        for _, peer, data in fresh:
            self._send(peer, data)

    monkeypatch.setattr(Outbox, "release", release_at_once)
    assert fails_within(40, "fifo", "fifo-5")


def test_the_checker_sees_a_leader_that_counts_itself_too_early(monkeypatch):
    """The leader counts entries that it has not written yet. So one crash can lose a committed entry."""
    early = property(lambda self: self.last_index, lambda self, value: None)
    monkeypatch.setattr(HardenedJournal, "durable_index", early, raising=False)
    assert fails_within(60, "change", "fifo")


def test_the_checker_sees_truncation_of_matching_entries():
    """A follower that truncates its log at every append loses acknowledged entries (H2a)."""

    class Truncates(HardenedSyncObj):
        def _store_entries(self, entries):
            if entries and self.journal.base_index < entries[0][1] <= self.journal.last_index:
                self.journal.truncate_from(entries[0][1])
            super()._store_entries(entries)

    assert fails_within(40, "reorder", "late", node_class=Truncates)


def test_the_checker_sees_wiped_members_that_count():
    """Seats belong to nodes and not to directories. So a node that lost its disk votes, and entries get lost."""

    class Forgetful(HardenedSyncObj):
        has_seat = property(lambda self: self.self_id in self.seats)

        def _is_seated(self, peer_id):
            return peer_id in self.seats

    assert fails_within(40, "wipe", "wipe-5", first=5, node_class=Forgetful)


def refuse_all_but(monkeypatch, allowed):
    """Let leaders make the cluster map changes that are normally refused with this message."""

    def careless(now, wanted, leader):
        refusal = why_not_change(now, wanted, leader)
        return None if refusal is not None and allowed in refusal else refusal

    monkeypatch.setattr(raft_cluster, "why_not_change", careless)


def test_the_checker_sees_two_changes_of_the_map_at_a_time(monkeypatch):
    """Then two leaders can count votes by maps that have nothing in common."""
    refuse_all_but(monkeypatch, "the previous change is not committed yet")
    assert fails_within(60, "change", "change-wipe", first=36)


def test_the_checker_sees_a_map_that_changes_two_seats(monkeypatch):
    """A majority of the old seats and a majority of the new ones need not have a common member."""
    refuse_all_but(monkeypatch, "at most one member can get or lose its vote")
    assert fails_within(60, "change", "change-wipe", first=16)


def test_the_checker_sees_a_read_lease_that_counts_anyone():
    """Some followers do not have the new map yet, so they promise less than the leader believes."""

    class Trusting(HardenedSyncObj):
        def _renew_read_lease(self, now):
            matches = {peer: progress.match for peer, progress in self._progress.items()}
            for progress in self._progress.values():
                progress.match = self.journal.last_index
            super()._renew_read_lease(now)
            for peer, match in matches.items():
                self._progress[peer].match = match

    assert fails_within(60, "lease", first=25, node_class=Trusting)


def test_the_checker_sees_voters_that_forget_their_leader():
    """They vote for a candidate while their leader still serves reads locally."""

    class Disloyal(HardenedSyncObj):
        def _hears_leader(self, now):
            return self.role == LEADER

    assert fails_within(40, "lease", first=5, node_class=Disloyal)


def test_the_checker_sees_voters_that_forget_their_leader_in_a_restart():
    """The previous process made a promise to the leader, and this one does not know about it."""

    class Forgetful(HardenedSyncObj):
        def _may_have_heard_leader(self, now):
            """Wait for nothing."""

    assert fails_within(120, "lease", first=60, node_class=Forgetful)


def test_the_checker_sees_a_bootstrap_that_does_not_wait_for_all():
    """A node that was not asked yet can still belong to another bootstrap."""

    class Hasty(HardenedSyncObj):
        def _all_have_first_map(self):
            return True

    assert fails_within(200, "new-wipe", first=12, node_class=Hasty)


def test_the_checker_sees_a_map_of_a_leader_without_an_entry_of_its_term(monkeypatch):
    """The map that an earlier leader had left and the new one then have majorities without a common member.

    No random schedule gets this far by chance, so this one is scripted.
    """
    change_maps_at_once(HardenedSyncObj)

    class Hasty(HardenedSyncObj):
        is_leader_ready = property(lambda self: self.role == LEADER)

    monkeypatch.setattr(raft_cluster, "why_not_change", lambda now, wanted, leader: None)
    with pytest.raises(SafetyViolation, match="lacks entry"):
        change_maps_at_once(Hasty)


def change_maps_at_once(node_class: type[HardenedSyncObj]) -> None:
    """Let `a` add a voter and get cut off, and let the next leader remove `a` immediately."""
    cluster = raft_cluster.Cluster("abcd", new=True, node_class=node_class)
    checker = Checker(cluster)
    cluster.connect_all()
    cluster.bootstrap()
    cluster.run_until(lambda: all(m.raft.last_applied > 1 for m in cluster.members.values()))
    old = cluster["a"]
    assert old.change_map(old.journal.map.with_member(raft_cluster.MapMember("e", "e:1"))) is None
    cluster.run_until(lambda: all(m.raft.last_applied > 2 for m in cluster.members.values()))
    cluster.dropped = lambda sender, receiver, message: receiver in "bcd" and message["type"] == "append_entries"
    cluster.add("e")
    cluster.run_until(lambda: "e" in cluster["e"].raft.seats)
    for one in "ae":
        for other in "bcd":
            cluster.cut(one, other)

    cluster.run_until(lambda: any(cluster[i].raft.role == LEADER for i in "bcd"))
    new = next(cluster[i] for i in "bcd" if cluster[i].raft.role == LEADER)
    late = next(i for i in "bcd" if i != new.id)
    cluster.isolate(late)
    cluster.dropped = lambda sender, receiver, message: False
    refusal = new.change_map(new.journal.map.without_member("a"))
    for _ in range(100):
        cluster.step_ms()
        checker.look()
    assert (refusal is None) == (new.raft.commit_index > 3)

    for one in "ae":
        cluster.connect(one, late)
    for _ in range(2000):
        cluster.step_ms()
        checker.look()
