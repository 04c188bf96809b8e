"""The stored term and vote: there are two copies, so that no single fault loses them."""

import random

import pytest

from raftstore.errors import CorruptionError
from raftstore.storage.hard_state import SLOT_BYTES
from raftstore.storage.values import PARTIAL_WRITE, REMEDY, HardState
from tests.storage.fake_disk import FakeDisk, PowerLoss
from tests.storage.storage_scenes import DATA, append, entries, open_store, ready_store

PATH = f"{DATA}/hard_state"
VOTE = HardState(7, "n2")


def voted(disk: FakeDisk) -> None:
    store, _ = open_store(disk)
    store.set_hard_state(HardState(6, None))
    store.set_hard_state(VOTE)
    store.close()


def test_what_was_stored_comes_back() -> None:
    """Term and vote survive, with and without a vote."""
    disk = FakeDisk()
    voted(disk)
    store, found = open_store(disk)
    assert found.hard_state == VOTE
    store.set_hard_state(HardState(8, None))
    store.close()
    assert open_store(disk)[1].hard_state == HardState(8, None)


@pytest.mark.parametrize("mask", [0x01, 0x80, 0xFF])
def test_no_flipped_byte_loses_a_vote(mask: int) -> None:
    """Whichever single byte of the file changes, the next start finds the acknowledged vote."""
    disk = FakeDisk()
    voted(disk)
    for offset in [*range(60), *range(SLOT_BYTES, SLOT_BYTES + 60)]:
        damaged = disk.copy()
        damaged.flip(PATH, offset, mask)
        store, found = open_store(damaged)
        assert found.hard_state == VOTE
        store.abandon()
        # The start has repaired the damage, so the other copy may be damaged now.
        damaged.flip(PATH, SLOT_BYTES - offset % SLOT_BYTES, mask)
        assert open_store(damaged.copy())[1].hard_state == VOTE


def test_a_torn_copy_is_reported_and_repaired() -> None:
    """The start reports an incomplete copy once and repairs it."""
    disk = FakeDisk()
    voted(disk)
    disk.flip(PATH, SLOT_BYTES + 20, 1)
    store, found = open_store(disk)
    assert [(event.kind, event.file, event.offset) for event in found.events] == [(PARTIAL_WRITE, PATH, SLOT_BYTES)]
    store.abandon()
    assert open_store(disk)[1].events == []


def test_the_only_good_copy_is_not_touched_before_the_other_is_good() -> None:
    """The repair writes the damaged copy first."""
    disk = FakeDisk()
    voted(disk)
    disk.flip(PATH, SLOT_BYTES + 20, 1)
    stop = 0
    while not disk.names[PATH].unsynced:
        disk, stop = disk.copy(), stop + 1
        disk.crash_at = stop
        with pytest.raises(PowerLoss):
            open_store(disk)
    assert [change.offset for change in disk.names[PATH].unsynced] == [SLOT_BYTES]


def test_two_bad_copies_prevent_the_start() -> None:
    """Without a good copy the vote is unknown, and a node that does not know its vote must not vote."""
    disk = FakeDisk()
    voted(disk)
    disk.flip(PATH, 20, 1)
    disk.flip(PATH, SLOT_BYTES + 20, 1)
    with pytest.raises(CorruptionError, match=f"{PATH}: offset 0: both copies") as refusal:
        open_store(disk)
    assert REMEDY in str(refusal.value)


def test_a_lost_write_prevents_the_start() -> None:
    """Copy 0 is always written first. If it is older than copy 1, the disk lost a write that it had confirmed."""
    disk = FakeDisk()
    store, _ = open_store(disk)
    store.set_hard_state(HardState(6, None))
    old = bytes(disk.names[PATH].current[:SLOT_BYTES])
    store.set_hard_state(VOTE)
    store.close()
    disk.names[PATH].current[:SLOT_BYTES] = old
    with pytest.raises(CorruptionError, match="a write was lost"):
        open_store(disk.copy())


def test_a_missing_file_prevents_the_start_once_there_is_a_log() -> None:
    """A node that has a log but no stored vote has forgotten its vote."""
    disk = FakeDisk()
    store = ready_store(disk)
    append(store, entries(1, 1))
    store.close()
    disk.unlink(PATH)
    with pytest.raises(CorruptionError, match="the file is missing, but there is a log"):
        open_store(disk.copy())


def test_a_hard_state_older_than_the_log_prevents_the_start() -> None:
    """The term is stored before any entry of that term, so it cannot be behind."""
    disk = FakeDisk()
    store = ready_store(disk, term=2)
    old = bytes(disk.names[PATH].current)
    store.set_hard_state(HardState(5, None))
    append(store, entries(1, 1, term=5))
    store.close()
    disk.names[PATH].current[:] = old
    with pytest.raises(CorruptionError, match="it has term 2, but the log has entries of term 5"):
        open_store(disk.copy())


def test_power_loss_leaves_the_old_vote_or_the_new_one_intact() -> None:
    """After a power loss in any call, the next start finds either the old vote or the new one."""
    for call in range(1, 5):
        for seed in range(60):
            disk = FakeDisk()
            store = ready_store(disk, term=6)
            disk.crash_at = disk.calls + call
            with pytest.raises(PowerLoss):
                store.set_hard_state(VOTE)
            found = open_store(disk.restart(random.Random(seed)))[1].hard_state
            assert found in (HardState(6, None), VOTE)


def test_impossible_states_are_refused() -> None:
    """A term that goes back and a name that is too long are bugs in the caller."""
    store = ready_store(FakeDisk(), term=3)
    with pytest.raises(ValueError, match="term 2 is lower than the stored term 3"):
        store.set_hard_state(HardState(2, None))
    with pytest.raises(ValueError, match="voted_for"):
        store.set_hard_state(HardState(3, "n" * 1025))
