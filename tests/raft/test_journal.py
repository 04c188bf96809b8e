"""The log in memory, and how it tracks which entries are durable (journal.py)."""

import pytest

from raftstore.errors import StorageError
from raftstore.raft.journal import ENTRY_OVERHEAD_BYTES, HardenedJournal
from raftstore.storage.values import SnapshotInfo
from tests.support.raft_cluster import MemoryStorage
from tests.support.raft_messages import entry


def journal(count=0, base=0):
    """A journal with `count` durable entries of term 1. Its disk finishes nothing on its own."""
    disk = MemoryStorage()
    return HardenedJournal(
        disk, base=SnapshotInfo(base, 1, 0, b""), entries=[entry(base + i + 1, 1) for i in range(count)]
    )


def add(log, *entries):
    for e in entries:
        log.add(*e)


def test_a_new_log_starts_at_a_base_of_zero():
    """Its base has index 0 and term 0."""
    log = HardenedJournal(MemoryStorage())
    assert (log.base_index, log.term_at(log.base_index), log.last_index, log.durable_index, len(log)) == (0, 0, 0, 0, 1)


def test_entries_must_be_consecutive():
    """A gap in the log is a bug in the caller."""
    log = journal(2)
    with pytest.raises(IndexError):
        log.add(b"x", 5, 1)


def test_both_ends_match_the_list_after_every_change():
    """The log keeps the first and last index separately, because they are read far more often than they change."""
    log = journal(6, base=10)
    changes = [
        lambda: log.add(*entry(17, 1)),
        lambda: log.truncate_from(14),
        lambda: log.compact(12),
        lambda: log.add(*entry(14, 2)),
        lambda: log.reset(40, 3, None),
        lambda: log.add(*entry(41, 3)),
    ]
    for change in changes:
        change()
        assert (log.base_index, log.last_index) == (log[0][1], log[-1][1])
    assert (log.base_index, log.last_index) == (40, 41)


def test_the_durable_mark_follows_the_jobs():
    """Entries are durable when the job that wrote them, or a later one, has finished."""
    log = journal()
    add(log, entry(1, 1))
    first = log.submit()
    add(log, entry(2, 1), entry(3, 1))
    second = log.submit()
    assert (second, log.durable_index) == (first + 1, 0)
    log.mark_durable(first)
    assert log.durable_index == 1
    log.mark_durable(second)
    assert log.durable_index == 3


def test_a_truncation_lowers_the_durable_mark():
    """Removed entries are no longer durable, and their replacements are durable only after their own write."""
    log = journal()
    add(log, *[entry(i, 1) for i in range(1, 6)])
    first = log.submit()
    log.truncate_from(3)
    add(log, entry(3, 2), entry(4, 2))
    second = log.submit()
    log.mark_durable(first)
    assert log.durable_index == 2
    log.mark_durable(second)
    assert log.durable_index == 4


def test_a_truncation_is_submitted_after_the_entries_that_it_removes():
    """The storage gets appends and truncations in the order in which they happened."""
    log = journal()
    add(log, entry(1, 1), entry(2, 1))
    log.truncate_from(2)
    add(log, entry(2, 2))
    log.submit()
    log._storage.sync()
    assert [(i, t) for _, i, t in log._storage.log] == [(1, 1), (2, 2)]


def test_term_and_vote_are_stored_together_and_once():
    """Storing the same values again costs no write."""
    log = journal()
    log.setCurrentTerm(4, "b")
    job = log.hard_state_job
    log.setCurrentTerm(4, "b")
    assert (log.hard_state_job, log.submitted) == (job, job)
    log._storage.sync()
    assert (log._storage.term, log._storage.voted_for) == (4, "b")


def test_compaction_moves_the_base():
    """Entries up to the new base are gone, and those after it stay."""
    log = journal(9)
    log.compact(4)
    assert (log.base_index, log.term_at(log.base_index), log.last_index) == (4, 1, 9)
    assert (log.term_at(3), log.term_at(4), log.term_at(9), log.term_at(10)) == (None, 1, 1, None)


def test_reset_starts_again_at_the_snapshot():
    """Earlier entries and unfinished writes no longer count."""
    log = journal()
    add(log, entry(1, 1))
    job = log.submit()
    log.reset(50, 7, None)
    log.mark_durable(job)
    assert (log.base_index, log.last_index, log.last_term, log.durable_index) == (50, 50, 7, 50)


def test_slices_are_bounded_and_never_empty():
    """A slice has at least one entry, however large, and otherwise as many as fit."""
    log = journal()
    add(log, *[entry(i, 1, b"x" * 99) for i in range(1, 9)])
    one = 100 + ENTRY_OVERHEAD_BYTES
    assert [len(log.entries_from(1, n)) for n in (1, one, 2 * one - 1, 2 * one, 99 * one)] == [1, 1, 1, 2, 8]
    with pytest.raises(IndexError):
        log.entries_from(0, 1)


def test_finds_the_first_entry_of_a_term():
    """After a conflict the leader continues from there."""
    log = journal(4)
    add(log, entry(5, 2), entry(6, 2))
    assert [log.first_index_of_term_at(i) for i in (6, 5, 4)] == [5, 5, 1]


def test_clearing_is_refused():
    """The stock class clears its log to replace it. Ours must never do that (H6b)."""
    with pytest.raises(StorageError, match="clear the whole Raft log"):
        journal(3).clear()


@pytest.mark.parametrize(
    ("last", "entries_max", "bytes_max", "base"),
    [(10, 3, 1000, 7), (10, 100, 1000, 0), (10, 100, 50, 5), (10, 100, 9, 10), (4, 2, 1000, 2), (10, 0, 1000, 10)],
)
def test_the_newest_entries_stay_within_both_bounds(last, entries_max, bytes_max, base):
    """Compaction keeps entries for slow followers, up to a count and a size. An entry that is too large is dropped."""
    journal = HardenedJournal(MemoryStorage())
    for index in range(1, 11):
        journal.add(bytes(10), index, 1)
    assert journal.base_that_keeps(last, entries_max, bytes_max) == base


@pytest.mark.parametrize("last", [1, 7, 20])
def test_a_compaction_before_the_base_keeps_the_base(last):
    """A newer snapshot was installed while the node wrote its own, so there is nothing left to compact."""
    log = journal(3, base=20)
    assert log.base_that_keeps(last, 2, 1000) == 20
