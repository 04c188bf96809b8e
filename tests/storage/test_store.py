"""The data directory as a whole: who owns it, who may use it, and what happens when the disk fails."""

import errno
import fcntl
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from raftstore.errors import CorruptionError, StorageError
from raftstore.storage.store import Store
from raftstore.storage.values import REMEDY, HardState, SnapshotInfo, StoredState
from raftstore.system.disk import OsDisk
from tests.storage.fake_disk import FakeDisk
from tests.storage.storage_scenes import DATA, append, entries, open_store, ready_store


def test_a_new_directory_holds_nothing_until_something_is_promised() -> None:
    """A directory counts as new, however often it is opened, until it holds a first term."""
    disk = FakeDisk()
    store, first = open_store(disk)
    store.close()
    assert first == StoredState(None, None, [], [], first.store_id)
    for seed in range(3):
        store, found = open_store(disk, seed=seed)
        assert found == first
        store.close()
    store, _ = open_store(disk)
    store.set_hard_state(HardState(0, None))
    store.close()
    assert open_store(disk)[1] == StoredState(HardState(0, None), None, [], [], first.store_id)


def test_the_real_disk_keeps_everything(tmp_path: Path) -> None:
    """Log, term and snapshot come back from a real file system."""
    directory = str(tmp_path / "new" / "data")
    store = ready_store(OsDisk(), directory)
    append(store, *([item] for item in entries(1, 30, size_bytes=900)))
    writer = store.begin_snapshot(20, 1)
    writer.write(b"state")
    info = writer.commit()
    segments = OsDisk().listdir(f"{directory}/wal")
    store.drop_through(20)
    assert segments[0] not in OsDisk().listdir(f"{directory}/wal")
    assert store.free_bytes() > 0
    store.close()
    store, found = open_store(OsDisk(), directory)
    assert (found.snapshot, found.entries, found.events) == (info, entries(21, 30, size_bytes=900), [])
    store.close()


def test_a_link_to_a_missing_directory_is_named(tmp_path: Path) -> None:
    """`install` creates such a link, and a new disk lacks its target."""
    (tmp_path / "data").symlink_to(tmp_path / "volume")
    with pytest.raises(StorageError, match=f"data is a link to {tmp_path}/volume, which does not exist; mount [^;]*$"):
        open_store(OsDisk(), str(tmp_path / "data" / "n1"))
    assert not (tmp_path / "volume").exists()


def test_a_directory_in_use_is_refused(tmp_path: Path) -> None:
    """The error names the process that uses the directory."""
    for disk, directory in ((FakeDisk(), DATA), (OsDisk(), str(tmp_path / "d"))):
        store, _ = open_store(disk, directory)
        with pytest.raises(StorageError, match=f"{directory}: the directory is in use \\(held by process"):
            open_store(disk, directory)
        store.close()
        open_store(disk, directory)[0].close()


def test_a_holder_with_the_same_process_id_is_not_taken_for_this_process(tmp_path: Path) -> None:
    """Processes in different containers often have the same id."""
    open_store(OsDisk(), str(tmp_path))[0].close()
    with (tmp_path / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(StorageError, match=rf"\(held by process {os.getpid()}\); stop that process"):
            open_store(OsDisk(), str(tmp_path))


@pytest.mark.parametrize(("cluster", "node_id"), [("c", "n2"), ("d", "n1")])
def test_a_foreign_directory_is_refused(cluster: str, node_id: str) -> None:
    """The error says whose directory it is. The refused start leaves the directory as it was."""
    disk = FakeDisk()
    ready_store(disk).close()
    with pytest.raises(StorageError, match="node 'n1' of cluster 'c', not to node") as refusal:
        open_store(disk, cluster=cluster, node_id=node_id)
    assert DATA in str(refusal.value)
    assert open_store(disk)[1].hard_state is not None


@pytest.mark.parametrize(
    ("lost", "why"),
    [
        ("identity", "identity: offset 0: the file is missing"),
        ("hard_state", "hard_state: offset 0: the file is missing"),
        ("wal/", "no segment"),
    ],
)
def test_a_directory_that_lost_a_part_is_refused(lost: str, why: str) -> None:
    """A used directory in which a part is missing must not start as if it were new."""
    disk = FakeDisk()
    store = ready_store(disk)
    append(store, entries(1, 2))
    store.close()
    for path in [path for path in disk.names if path.startswith(f"{DATA}/{lost}")]:
        disk.unlink(path)
    with pytest.raises(CorruptionError, match=why) as refusal:
        open_store(disk.copy())
    assert REMEDY in str(refusal.value)


def test_a_log_that_starts_after_the_snapshot_is_refused() -> None:
    """Entries are lost if neither the snapshot nor the log holds them, so the node does not start."""
    disk = FakeDisk()
    store = ready_store(disk)
    append(store, *([item] for item in entries(1, 30, size_bytes=900)))
    writer = store.begin_snapshot(25, 1)
    info = writer.commit()
    store.drop_through(25)
    store.close()
    disk.unlink(info.path)
    with pytest.raises(CorruptionError, match="no snapshot reaches beyond entry 0"):
        open_store(disk.copy())


def test_a_damaged_identity_is_refused() -> None:
    """No flipped byte makes the directory look new, or like another node's."""
    disk = FakeDisk()
    ready_store(disk).close()
    path = f"{DATA}/identity"
    for offset in range(len(disk.names[path].current)):
        damaged = disk.copy()
        damaged.flip(path, offset, 0x04)
        with pytest.raises(StorageError, match=path):
            open_store(damaged)


def calls_of(disk: FakeDisk) -> int:
    store = ready_store(disk)
    before = disk.calls
    work(store)
    return disk.calls - before


def work(store: Store) -> None:
    append(store, *([item] for item in entries(1, 12, size_bytes=900)))
    store.mark()
    store.set_hard_state(HardState(2, None))
    store.truncate_from(12)
    store.sync()


def attempts(store: Store) -> list[Callable[[], object]]:
    """Everything that a store can be asked to do."""
    return [
        lambda: store.append(entries(1, 1)),
        store.sync,
        store.mark,
        store.free_bytes,
        lambda: store.truncate_from(1),
        lambda: store.set_hard_state(HardState(9, None)),
        lambda: store.begin_snapshot(1, 1),
        lambda: store.begin_receiving(SnapshotInfo(1, 1, 1000, b"")),
    ]


def test_a_failed_call_poisons_the_store() -> None:
    """After a failed write or sync the store retries nothing, and only closing it still works."""
    for call in range(1, calls_of(FakeDisk()) + 1):
        disk = FakeDisk()
        store = ready_store(disk)
        disk.fail_at = disk.calls + call
        with pytest.raises(StorageError, match="input/output error") as failure:
            work(store)
        calls = disk.calls
        for attempt in attempts(store):
            with pytest.raises(StorageError) as again:
                attempt()
            assert again.value is failure.value is store.failure
        store.close()
        assert disk.calls == calls, "a poisoned store touches nothing"
        open_store(disk.kill())


def test_a_failed_publication_of_a_snapshot_is_fatal() -> None:
    """If renaming a snapshot fails, the directory's contents are unknown, so the store stops."""
    disk = FakeDisk()
    store = ready_store(disk)
    append(store, entries(1, 3))
    writer = store.begin_snapshot(3, 1)
    disk.fail_at = disk.calls + 4  # The calls are the trailer, the sync, the rename and the sync of the directory.
    with pytest.raises(StorageError, match="renaming the new snapshot"):
        writer.commit()
    assert store.failure is not None
    assert store.latest_snapshot is None


def test_a_full_disk_at_a_new_segment_stops_the_node_and_loses_nothing() -> None:
    """Each new segment preallocates its space. If it cannot, the store stops, and keeps what it acknowledged."""
    disk = FakeDisk()
    store = ready_store(disk)
    disk.capacity_bytes = disk.capacity_bytes - disk.free_bytes("/") + 5000
    done = 0
    with pytest.raises(StorageError, match="no space left"):
        for item in entries(1, 20, size_bytes=900):
            append(store, [item])
            done += 1
    store.close()
    disk.capacity_bytes = 1 << 30
    assert open_store(disk.kill())[1].entries == entries(1, done, size_bytes=900)


def test_a_disk_that_fails_while_opening_is_a_storage_error() -> None:
    """The error names the directory, and the lock is released."""
    disk = FakeDisk()
    disk.fail_at = 3
    with pytest.raises(StorageError, match=f"{DATA}: opening the data directory failed: .*{errno.EIO}"):
        open_store(disk)
    assert not disk.locked
