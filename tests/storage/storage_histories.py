"""Runs operations on a data directory until power is lost, and checks its contents afterwards."""

import random
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field, replace

from raftstore.storage.store import Store
from raftstore.storage.values import Entry, HardState, SnapshotInfo, StoredState
from tests.storage.fake_disk import FakeDisk, PowerLoss
from tests.storage.storage_scenes import entry, open_store


@dataclass
class Expected:
    """What the data directory must hold after an operation. A power loss during the next one may leave either state."""

    log: list[Entry] = field(default_factory=list)
    snapshot: tuple[int, int] = (0, 0)
    hard_state: HardState | None = None

    def matches(self, found: StoredState) -> bool:
        snapshot = (found.snapshot.index, found.snapshot.term) if found.snapshot else (0, 0)
        beyond = [item for item in self.log if item[1] > self.snapshot[0]]
        return (snapshot, found.entries, found.hard_state) == (self.snapshot, beyond, self.hard_state)


Operation = tuple[Callable[[Store], object], Expected]


def write_snapshot(store: Store, index: int, term: int) -> None:
    """Write a snapshot of three chunks."""
    writer = store.begin_snapshot(index, term)
    for number in range(3):
        writer.write(b"%d" % number * 900)
    writer.commit()


def receive(store: Store, index: int, term: int) -> None:
    """Receive a snapshot that another node of the cluster wrote, as a peer would send it, and notify the log."""
    data, sha256 = foreign_snapshot(index, term)
    receiver = store.begin_receiving(SnapshotInfo(index, term, len(data), sha256))
    for offset in range(0, len(data), 1000):
        receiver.take(offset, data[offset : offset + 1000])
        if receiver.wants_storing:
            receiver.store()
    info = receiver.finish()
    assert info is not None
    store.install_snapshot(info)


def foreign_snapshot(index: int, term: int) -> tuple[bytes, bytes]:
    """The bytes of a snapshot that another node wrote, and their SHA-256."""
    store, _ = open_store(FakeDisk(), node_id="n9")
    store.set_hard_state(HardState(term, None))
    write_snapshot(store, index, term)
    info = store.latest_snapshot
    assert info is not None
    return store.snapshot_reader().read(info, 0, info.size_bytes), info.sha256


def run_until_power_loss(disk: FakeDisk, operations: Iterable[Operation]) -> list[Expected]:
    """Run the operations and return the states that the disk may hold.

    That is one state if all operations completed. Otherwise it is the state before and the state after the one that was
    interrupted.
    """
    before = Expected()
    after = before
    try:
        store, _ = open_store(disk)
        for operation, after in operations:
            operation(store)
            before = after
        store.close()
    except PowerLoss:
        return [before, after]
    return [before]


def count_calls(operations: Iterable[Operation]) -> int:
    """How many calls the operations make, opening and closing included."""
    disk = FakeDisk()
    assert len(run_until_power_loss(disk, operations)) == 1
    return disk.calls


def check(found: StoredState, allowed: list[Expected]) -> None:
    """Fail unless the directory holds a state that the power loss may have left."""
    assert any(state.matches(found) for state in [*allowed, *steps_between(*allowed)]), (
        f"recovered {[item[1:] for item in found.entries]}, {found.snapshot}, {found.hard_state}; "
        f"allowed {[([item[1:] for item in state.log], state.snapshot, state.hard_state) for state in allowed]}"
    )


def steps_between(before: Expected, after: Expected | None = None) -> Iterator[Expected]:
    """The states between `before` and `after`, because an operation can take several steps.

    Entries may be written in several groups. A snapshot becomes durable before the log refers to it.
    """
    if after is None:
        return
    if after.snapshot != before.snapshot:
        beyond = [item for item in before.log if item[1] > after.snapshot[0]]
        yield replace(after, log=beyond)
    if after.log[: len(before.log)] == before.log:
        for count in range(len(before.log), len(after.log)):
            yield replace(before, log=after.log[:count])


def go_on(disk: FakeDisk, found: StoredState, rng: random.Random) -> None:
    """Check that what was recovered survives another start and another power loss, and that the log can grow."""
    store, again = open_store(disk, seed=rng.randrange(1 << 30))
    assert (again.entries, again.snapshot, again.hard_state) == (found.entries, found.snapshot, found.hard_state)
    assert again.events == [], "what was repaired is repaired"
    if again.hard_state is None:
        return
    last = again.entries[-1][1] if again.entries else again.snapshot.index if again.snapshot else 0
    new = entry(last + 1, 99)
    store.set_hard_state(HardState(99, "n1"))
    store.append([new])
    store.sync()
    _, after = open_store(disk.restart(rng))
    assert after.entries == [*found.entries, new]
