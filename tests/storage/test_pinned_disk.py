"""`PinnedDisk` follows the open log segment, and tells the store's own changes from those of others."""

import os
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftstore.errors import StorageError
from raftstore.storage import pinned_disk
from raftstore.storage.markers import COPY_MARK, DIRECTORY_COPIED
from raftstore.storage.pinned_disk import PinnedDisk
from raftstore.storage.store import Store
from raftstore.storage.values import HardState
from raftstore.system.disk import OsDisk
from tests.support.effort import SMALL_LOG

ROUNDS = 10


class Watched:
    """A store on a `PinnedDisk`, and the kinds of the changes that were reported."""

    def __init__(self, directory):
        self.directory = directory
        self.changes = []
        self.disk = PinnedDisk(OsDisk(), str(directory), lambda kind, _detail: self.changes.append(kind))
        self.store, found = Store.open(self.disk, str(directory), cluster="one", node_id="vpn-1", limits=SMALL_LOG)
        self.store.set_hard_state(HardState(1, None))
        self.disk.pin(found.store_id)
        self.last_index = 0

    def segments(self):
        return sorted(self.directory.glob("wal/*.wal"))

    def fill_segment(self):
        """Append until the log continues in a new segment."""
        full = self.segments()[-1]
        while self.segments()[-1] == full:
            self.last_index += 1
            self.store.append([(bytes(SMALL_LOG.segment_bytes // 8), self.last_index, 1)])
            self.store.sync()

    def write_snapshot(self, index):
        writer = self.store.begin_snapshot(index, 1)
        writer.write(b"state")
        return writer.commit()


@pytest.fixture
def watched(tmp_path, monkeypatch):
    monkeypatch.setattr(pinned_disk, "MISSING_PAUSE_S", 0)
    made = Watched(tmp_path / "vpn-1")
    yield made
    made.store.abandon()


def replace_with_copy(path):
    os.replace(shutil.copy(path, f"{path}.new"), path)


def test_rotation_truncation_compaction_and_a_reset_raise_no_alarm(watched):
    store, is_over = watched.store, threading.Event()

    def keep_checking():  # as the audit and snapshot threads may, at any moment
        while not is_over.wait(0.0001):
            watched.disk.free_bytes(str(watched.directory))

    with ThreadPoolExecutor(1) as pool:
        checking = pool.submit(keep_checking)
        try:
            for _ in range(ROUNDS):
                watched.fill_segment()
                store.truncate_from(watched.last_index)
                watched.last_index -= 1
                watched.fill_segment()
                watched.write_snapshot(watched.last_index)
                store.drop_through(watched.last_index)
                assert len(watched.segments()) == 1
                watched.last_index += 5  # The log lacks this entry, so the snapshot replaces it.
                store.install_snapshot(watched.write_snapshot(watched.last_index))
        finally:
            is_over.set()
        checking.result()
    store.close()
    assert watched.changes == []


@pytest.mark.parametrize("change", [replace_with_copy, os.unlink], ids=["replaced", "deleted"])
@pytest.mark.parametrize("next_step", ["poll", "rotation"])
def test_a_change_of_a_later_segment_fails_the_store(watched, change, next_step):
    """Without its newest segment the log would look complete at the next start."""
    watched.fill_segment()
    change(watched.segments()[-1])
    with pytest.raises(StorageError, match="no longer the directory"):
        watched.store.free_bytes() if next_step == "poll" else watched.fill_segment()
    assert watched.changes == [DIRECTORY_COPIED]
    assert (watched.directory / COPY_MARK).exists()


def test_a_restore_just_before_a_shutdown_is_marked(watched):
    replace_with_copy(watched.segments()[-1])
    watched.store.close()
    assert watched.changes == [DIRECTORY_COPIED]
    assert (watched.directory / COPY_MARK).exists()


def test_a_backup_with_hard_links_raises_no_alarm(watched, tmp_path):
    shutil.copytree(watched.directory, tmp_path / "backup", copy_function=os.link)
    watched.store.free_bytes()
    shutil.rmtree(tmp_path / "backup")
    watched.store.close()
    assert watched.changes == []
