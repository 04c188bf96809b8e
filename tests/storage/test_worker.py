"""The storage worker: it does jobs in order, syncs them together, and reports them only when they are durable."""

import random
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from queue import SimpleQueue

import pytest

from raftstore.errors import StorageError
from raftstore.storage.store import Store
from raftstore.storage.values import HardState, SnapshotInfo
from raftstore.storage.writer import ASIDE_JOBS_MAX, JOB_BYTES, StorageWorker
from tests.storage.fake_disk import FakeDisk
from tests.storage.storage_scenes import SMALL, entries, open_store, ready_store

PATIENCE_S = 20


class Scene:
    """A worker, and an event loop that runs what the worker posts only on demand."""

    def __init__(self, backlog_bytes_max: int = 100_000) -> None:
        self.disk = FakeDisk()
        self.store = ready_store(self.disk)
        self.posted: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self.durable: list[int] = []
        self.failures: list[Exception] = []
        self.space: list[int] = []
        self.worker = StorageWorker(
            self.store,
            post=self.posted.put,
            on_durable=self.durable.append,
            on_failure=self.failures.append,
            on_space=self.space.append,
        )
        self.worker.backlog_bytes_max = backlog_bytes_max
        self.worker.start()

    def run_until(self, condition: Callable[[], object]) -> None:
        """Run what is posted until the condition holds."""
        for _ in range(1000):
            if condition():
                return
            self.posted.get(timeout=PATIENCE_S)()
        raise AssertionError("what was waited for did not come")

    def finish(self) -> None:
        self.worker.close()
        self.store.close()


@pytest.fixture
def scene() -> Iterator[Scene]:
    """A worker on a new store."""
    scene = Scene()
    yield scene
    scene.finish()


def gated(worker: StorageWorker) -> threading.Event:
    """Block the worker's thread in a job, so that later jobs queue up. Set the returned event to let it continue."""
    gate, entered = threading.Event(), threading.Event()
    worker.submit(lambda store: (entered.set(), gate.wait(PATIENCE_S)))
    assert entered.wait(PATIENCE_S)
    return gate


def test_jobs_are_numbered_done_in_order_and_durable_when_reported(scene: Scene) -> None:
    """Job numbers grow by one, and the disk then holds the result of all jobs in order."""
    worker = scene.worker
    assert worker.append(entries(1, 3)) == 1
    assert worker.submit(lambda store: store.set_hard_state(HardState(2, "n1"))) == 2
    assert worker.submit(lambda store: store.truncate_from(3)) == 3
    assert worker.append(entries(3, 4, term=2)) == 4 == worker.submitted
    scene.run_until(lambda: worker.durable == 4)
    assert scene.durable == sorted(scene.durable)
    assert worker.backlog_bytes == 0
    _, found = open_store(scene.disk.copy())
    assert found.entries == entries(1, 2) + entries(3, 4, term=2)
    assert found.hard_state == HardState(2, "n1")


def test_nothing_is_reported_before_its_sync(scene: Scene) -> None:
    """At each report, simulates a power loss and checks that everything reported so far survives it."""
    worker, lost = scene.worker, []

    def look(number: int) -> None:
        found = open_store(scene.disk.restart(random.Random(number), "none"))[1].entries
        lost.append(len(found) < number)

    worker._on_durable = look
    for index in range(1, 31):
        worker.append(entries(index, index))
        if index % 3 == 0:
            scene.run_until(lambda index=index: worker.durable == index)  # type: ignore[misc]
    assert lost
    assert not any(lost)


def test_jobs_that_queue_up_during_a_sync_share_the_next_one(scene: Scene) -> None:
    """The worker makes all queued jobs durable with one write and one sync, and reports them together."""
    gate = gated(scene.worker)
    before, first = scene.disk.calls, scene.worker.submitted + 1
    for index in range(1, 21):
        scene.worker.append(entries(index, index))
    gate.set()
    last = scene.worker.submitted
    scene.run_until(lambda: scene.worker.durable == last)
    assert len(scene.durable) == (2 if first > 1 else 1)
    scene.finish()
    assert scene.disk.calls - before <= 2 + 1 + 2, "one group, the mark, and what an orderly end adds"


def test_the_log_is_marked_once_the_worker_is_idle() -> None:
    """The mark later proves that the last group was durable. Nothing waits for it, so it is written when idle."""
    scene, marked = Scene(), threading.Event()
    mark = scene.store.mark
    scene.store.mark = lambda: (mark(), marked.set())  # type: ignore[method-assign]
    last = scene.worker.append(entries(1, 3))
    scene.run_until(lambda: scene.worker.durable == last)
    assert marked.wait(PATIENCE_S) and scene.store._log._tail.marked
    scene.finish()


def test_the_backlog_is_counted_and_bounded() -> None:
    """Beyond its bound the worker reports that it is full. Beyond twice the bound it refuses jobs."""
    scene = Scene(backlog_bytes_max=1000)
    worker = scene.worker
    gate = gated(worker)
    held = worker.backlog_bytes
    worker.append(entries(1, 1, size_bytes=400))
    assert worker.backlog_bytes == held + 400 + 2 * JOB_BYTES
    assert not worker.is_full
    worker.append(entries(2, 2, size_bytes=500))
    assert worker.is_full
    worker.append(entries(3, 3, size_bytes=500))
    with pytest.raises(StorageError, match="backlog_bytes_max"):
        worker.append(entries(4, 4, size_bytes=500))
    gate.set()
    last = worker.submitted
    scene.run_until(lambda: worker.durable == last)
    assert (worker.backlog_bytes, worker.is_full) == (0, False)
    scene.finish()


def test_a_large_job_that_fills_the_backlog_is_accepted_and_leaves_room() -> None:
    """All entries of one event loop iteration become one job, and each was accepted while there was room."""
    scene = Scene(backlog_bytes_max=1000)
    worker = scene.worker
    gate = gated(worker)
    worker.append(entries(1, 5, size_bytes=500))
    worker.append(entries(6, 6, size_bytes=500))
    with pytest.raises(StorageError, match="backlog_bytes_max"):
        worker.append(entries(7, 7, size_bytes=500))
    gate.set()
    scene.finish()


def test_a_failed_disk_is_reported_once_and_nothing_after_it_is_durable(scene: Scene) -> None:
    """After a failed sync the worker reports no job as durable and refuses new ones."""
    worker = scene.worker
    scene.disk.fail_at = scene.disk.calls + 2
    worker.append(entries(1, 1))
    scene.run_until(lambda: scene.failures)
    with pytest.raises(StorageError, match="input/output error"):
        worker.append(entries(2, 2))
    assert (scene.durable, len(scene.failures), worker.failure) == ([], 1, scene.store.failure)


def test_a_bug_in_a_job_stops_the_worker_too(scene: Scene) -> None:
    """The disk is not at fault if entries are not consecutive. Even so, no later job may become durable."""
    scene.worker.append(entries(5, 5))
    scene.worker.append(entries(1, 1))
    scene.run_until(lambda: scene.failures)
    assert isinstance(scene.failures[0], ValueError)
    assert scene.durable == []


def test_free_space_is_queried_once_at_a_time(scene: Scene) -> None:
    """Concurrent requests get one answer. After that the node can ask again."""
    gate = gated(scene.worker)
    before = scene.worker.submitted
    for _ in range(5):
        scene.worker.check_space()
    assert scene.worker.submitted == before + 1
    gate.set()
    scene.run_until(lambda: scene.space)
    scene.worker.check_space()
    scene.run_until(lambda: len(scene.space) == 2)
    assert scene.space == [scene.disk.free_bytes("/")] * 2


def test_a_snapshot_is_written_while_the_log_continues(scene: Scene) -> None:
    """The worker makes entries durable between two chunks of a snapshot. Afterwards it can compact the log."""
    worker, done = scene.worker, list[SnapshotInfo | Exception | None]()
    worker.append(entries(1, 3))
    scene.run_until(lambda: worker.durable == 1)
    may_go_on = threading.Event()

    def chunks() -> Iterator[bytes]:
        yield b"first"
        assert may_go_on.wait(PATIENCE_S)
        yield b"second"

    worker.write_snapshot(3, 1, chunks(), done.append)
    number = worker.append(entries(4, 5))
    scene.run_until(lambda: worker.durable == number)
    assert done == []
    may_go_on.set()
    scene.run_until(lambda: done)
    (info,) = done
    assert isinstance(info, SnapshotInfo)
    assert info == scene.store.latest_snapshot
    assert list(scene.store.snapshot_reader().chunks(info)) == [b"first", b"second"]
    last = worker.submit(lambda store: store.drop_through(3))
    scene.run_until(lambda: worker.durable == last)


def test_a_received_snapshot_is_finished_in_the_background_and_installed_in_order(scene: Scene) -> None:
    """The worker syncs, checks and installs it. The log then continues after the snapshot."""
    store, _ = open_store(FakeDisk(), node_id="n2")
    announced, data = sent_by(store)
    worker, done = scene.worker, list[SnapshotInfo | Exception | None]()
    receiver = scene.store.begin_receiving(SnapshotInfo(9, 1, announced.size_bytes, announced.sha256))
    receiver.take(0, data)
    worker.store_received(receiver)
    worker.finish_receiving(receiver, done.append)
    scene.run_until(lambda: done)
    (info,) = done
    assert isinstance(info, SnapshotInfo)
    worker.submit(lambda store: store.install_snapshot(info))
    last = worker.append(entries(10, 10))
    scene.run_until(lambda: worker.durable == last)
    _, found = open_store(scene.disk.copy())
    assert (found.snapshot, found.entries) == (info, entries(10, 10))


def test_a_hanging_disk_holds_one_slot_however_much_of_a_snapshot_arrives() -> None:
    """Pieces beyond a bound are dropped, and the peer resends them. None of this stops the node."""
    store, _ = open_store(FakeDisk(), limits=replace(SMALL, snapshot_unsynced_bytes_max=100))
    store.set_hard_state(HardState(1, None))
    receiver = store.begin_receiving(SnapshotInfo(9, 1, 10_000, bytes(32)))
    store_it, may_store = receiver.store, threading.Event()
    receiver.store = lambda: (may_store.wait(PATIENCE_S), store_it())  # type: ignore[method-assign]
    posted: SimpleQueue[Callable[[], None]] = SimpleQueue()
    ignore = dict.fromkeys(("on_durable", "on_failure", "on_space"), lambda _: None)
    worker = StorageWorker(store, post=posted.put, **ignore)
    worker.start()
    for _ in range(2 * ASIDE_JOBS_MAX):
        taken = receiver.take(receiver.taken_bytes, bytes(50))
        if receiver.wants_storing:
            worker.store_received(receiver)
    assert taken == 200
    may_store.set()
    posted.get(timeout=PATIENCE_S)()  # reports that everything is stored
    assert receiver.take(taken, bytes(50)) == 250
    worker.close()
    store.close()


def sent_by(store: Store) -> tuple[SnapshotInfo, bytes]:
    store.set_hard_state(HardState(1, None))
    writer = store.begin_snapshot(9, 1)
    writer.write(b"state" * 100)
    info = writer.commit()
    return info, store.snapshot_reader().read(info, 0, info.size_bytes)


def test_a_snapshot_without_room_is_reported_and_the_log_continues(scene: Scene) -> None:
    """A full disk prevents the snapshot, but the worker continues."""
    worker, done = scene.worker, list[SnapshotInfo | Exception | None]()
    scene.disk.capacity_bytes = scene.disk.capacity_bytes - scene.disk.free_bytes("/") + 300
    worker.write_snapshot(3, 1, [bytes(900)], done.append)
    scene.run_until(lambda: done)
    assert isinstance(done[0], StorageError)
    number = worker.append(entries(1, 1))
    scene.run_until(lambda: worker.durable == number)
    assert scene.failures == []


def test_an_abandoned_snapshot_leaves_nothing_behind(scene: Scene) -> None:
    """If the chunks raise a StorageError, the worker reports it and removes the file. The next snapshot works."""
    worker, done = scene.worker, list[SnapshotInfo | Exception | None]()

    def chunks() -> Iterator[bytes]:
        yield b"first"
        raise StorageError("put off")

    worker.write_snapshot(3, 1, chunks(), done.append)
    scene.run_until(lambda: done)
    assert str(done[0]) == "put off"
    assert scene.disk.listdir("/data/snapshots") == []
    worker.write_snapshot(3, 1, [b"first"], done.append)
    scene.run_until(lambda: len(done) == 2)
    assert isinstance(done[1], SnapshotInfo)
    assert scene.failures == []


def test_a_bug_in_the_chunk_generator_stops_the_worker(scene: Scene) -> None:
    """Any other exception from the chunks is a bug, so the node stops."""

    def chunks() -> Iterator[bytes]:
        yield b"first"
        raise RuntimeError("cannot encode")

    scene.worker.write_snapshot(3, 1, chunks(), lambda _: None)
    scene.run_until(lambda: scene.failures)
    assert isinstance(scene.failures[0], RuntimeError)


def test_snapshot_jobs_are_bounded() -> None:
    """More than ASIDE_JOBS_MAX concurrent snapshot jobs are refused."""
    scene = Scene()
    may_go_on = threading.Event()

    def chunks() -> Iterator[bytes]:
        may_go_on.wait(PATIENCE_S)
        yield b"chunk"

    for _ in range(ASIDE_JOBS_MAX):
        scene.worker.write_snapshot(3, 1, chunks(), lambda _: None)
    with pytest.raises(StorageError, match="ASIDE_JOBS_MAX"):
        scene.worker.write_snapshot(3, 1, chunks(), lambda _: None)
    may_go_on.set()
    scene.finish()


def test_closing_finishes_what_is_queued() -> None:
    """The worker finishes all jobs that it accepted before `close`."""
    scene = Scene()
    for index in range(1, 51):
        scene.worker.append(entries(index, index))
    scene.finish()
    assert open_store(scene.disk.copy())[1].entries == entries(1, 50)


def test_one_job_of_any_size_is_accepted_when_nothing_waits() -> None:
    """A leader may send more entries in one go than a follower's bound, while that follower's disk is idle."""
    scene = Scene(backlog_bytes_max=200)
    last = scene.worker.append(entries(1, 1, size_bytes=500))
    scene.run_until(lambda: scene.worker.durable == last)
    scene.finish()
