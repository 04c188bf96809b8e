"""Cuts the power in every call of every operation. Nothing that was acknowledged may be lost or changed."""

import random
from collections.abc import Iterator
from dataclasses import replace

import pytest

from raftstore.errors import StorageError
from raftstore.storage.values import Entry, HardState
from tests.storage.fake_disk import FakeDisk, PowerLoss
from tests.storage.storage_histories import (
    Expected,
    Operation,
    check,
    count_calls,
    go_on,
    receive,
    run_until_power_loss,
    write_snapshot,
)
from tests.storage.storage_scenes import entries, entry, open_store

pytestmark = pytest.mark.slow


def script() -> Iterator[Operation]:
    """Each operation, and what must hold once it has returned."""
    now = Expected()

    def hard_state(term: int, voted_for: str | None) -> Operation:
        nonlocal now
        state = HardState(term, voted_for)
        now = replace(now, hard_state=state)
        return (lambda store: store.set_hard_state(state)), now

    def append(*new: Entry) -> Operation:
        nonlocal now
        now = replace(now, log=[*now.log, *new])
        return (lambda store: (store.append(new), store.sync(), store.mark())), now

    def truncate(index: int) -> Operation:
        nonlocal now
        now = replace(now, log=[item for item in now.log if item[1] < index])
        return (lambda store: (store.truncate_from(index), store.sync())), now

    def snapshot(index: int, term: int) -> Operation:
        nonlocal now
        now = replace(now, snapshot=(index, term))
        return (lambda store: write_snapshot(store, index, term)), now

    yield hard_state(1, "n1")
    yield append(*entries(1, 3))
    yield append(entry(4, 1, 1500))
    yield append(entry(5, 1, 1700), entry(6, 1, 1700))
    yield append(*entries(7, 9, size_bytes=900))  # The second segment starts here.
    yield hard_state(2, None)
    yield truncate(8)
    yield append(*entries(8, 12, term=2, size_bytes=800))
    yield snapshot(6, 1)
    yield (lambda store: store.drop_through(6)), now
    yield append(*entries(13, 20, term=2, size_bytes=900))
    yield snapshot(18, 2)
    yield (lambda store: store.drop_through(18)), now
    yield hard_state(3, "n2")
    yield (lambda store: receive(store, 19, 2)), replace(now, snapshot=(19, 2))
    now = replace(now, snapshot=(19, 2))
    yield append(*entries(21, 22, term=3))
    now = replace(now, snapshot=(40, 3), log=[])
    yield (lambda store: receive(store, 40, 3)), now
    yield append(*entries(41, 43, term=3, size_bytes=1900))
    yield truncate(42)
    yield append(entry(42, 3))


@pytest.mark.parametrize("mode", ["none", "all", "some"])
def test_power_loss_in_any_call_loses_nothing_acknowledged(mode: str) -> None:
    """Whichever call loses power and whichever unsynced bytes survive, the next start finds what was acknowledged."""
    total = count_calls(script())
    assert total > 80
    for call in range(1, total + 1):
        disk = FakeDisk()
        disk.crash_at = call
        allowed = run_until_power_loss(disk, script())
        for seed in range(6 if mode == "some" else 1):
            rng = random.Random(f"{call}/{seed}")
            after = disk.restart(rng, mode)
            _, found = open_store(after, seed=seed)
            check(found, allowed)
            go_on(after.restart(rng), found, rng)


def test_power_loss_during_recovery_loses_nothing() -> None:
    """The start after a power loss may lose power too, several times in a row."""
    total = count_calls(script())
    for call in range(3, total, 5):
        disk = FakeDisk()
        disk.crash_at = call
        allowed = run_until_power_loss(disk, script())
        rng = random.Random(call)
        for stop in range(1, 9):
            disk = disk.restart(rng)
            disk.crash_at = stop
            try:
                _, found = open_store(disk, seed=stop)
            except PowerLoss:
                continue
            check(found, allowed)
        _, found = open_store(disk.restart(rng))
        check(found, allowed)


def test_what_a_killed_process_left_in_memory_is_durable_once_recovered() -> None:
    """The next start can read bytes that the killed process never synced. It syncs them before it relies on them."""
    for call in range(1, count_calls(script()) + 1):
        disk = FakeDisk()
        disk.crash_at = call
        allowed = run_until_power_loss(disk, script())
        disk = disk.kill()
        _, found = open_store(disk)
        check(found, allowed)
        _, again = open_store(disk.restart(random.Random(call)))
        assert (again.entries, again.hard_state) == (found.entries, found.hard_state)


def test_what_is_readable_after_a_failed_sync_is_durable_once_recovered() -> None:
    """Bytes can be readable although they never reached the disk. The next start writes them again."""
    total = count_calls(script())
    failures = 0
    for call in range(1, total + 1):
        disk = FakeDisk()
        disk.fail_at = call
        try:
            run_until_power_loss(disk, script())
        except OSError, StorageError, AssertionError:  # `receive` asserts that the snapshot was stored.
            failures += 1
        disk = disk.kill()
        _, found = open_store(disk)
        _, again = open_store(disk.restart(random.Random(call)))
        assert (again.entries, again.hard_state) == (found.entries, found.hard_state), call
    assert failures == total > 80, "each call that fails must end in an error"
