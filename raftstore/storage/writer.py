"""Writes to the disk on other threads, so that the node's event loop never waits for it.

The change of threads costs time. But if the loop called fsync itself, a hung disk would delay every refusal.

The event loop submits jobs and gets a number for each. The thread `raftstore-log` takes all queued jobs, performs them
in order and syncs the log once. Then it reports the number of the last one. While it syncs, the next jobs accumulate,
so a busy node needs few syncs.

**Durable before visible** relies on this file. A number is reported only after the sync that covers its job. The node
sends a vote or an acknowledgement only after that number has been reported.

The thread `raftstore-snapshots` writes and checks snapshots, so that no job for the log waits behind one. It works in
small steps with pauses between them, because all threads share the GIL.

The node decides what a failure means. It stops if the disk has failed, and refuses new operations (OVERLOADED) if the
disk backlog is too large.
"""

import threading
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from queue import Empty, SimpleQueue

from raftstore.errors import StorageError
from raftstore.storage.snapshot import SnapshotReceiver
from raftstore.storage.store import Store
from raftstore.storage.values import Entry, SnapshotInfo
from raftstore.system.descriptors import RESERVE
from raftstore.system.threads import NodeThread

Job = Callable[[Store], object]
Steps = Iterator[None]
Post = Callable[[Callable[[], None]], object]

BACKLOG_BYTES_MAX = 64 * 1024 * 1024  # With a larger backlog, the node accepts no entries and returns OVERLOADED.
JOB_BYTES = 64  # how much a job without payload counts in the backlog
ASIDE_JOBS_MAX = 16  # This many snapshot jobs may be queued. With more, the node stops.
# After a sync, the event loop has responses to send. The mark (see wal_reading.py) is written only after this long
# without a new job, so that it takes no time away from the event loop.
MARK_AFTER_S = 0.01
CLOSE_MAX_S = 10.0  # how long closing a worker waits for the disk
SNAPSHOT_PAUSE_S = 0.0005  # between two steps of a snapshot, so that other threads get the GIL


class BaseStorageWorker(ABC):
    """The part that the real worker and the simulator's share. It numbers, counts and performs the jobs.

    All public methods are for the event loop's thread. The constructor takes these functions, and the last three are
    called on that thread:

    - `post(f)` makes the event loop call `f()` soon. It keeps the order of its calls.
    - `on_durable(number)` reports that every job up to that number is durable.
    - `on_failure(error)` reports that nothing more will become durable. It is called at most once.
    - `on_space(free_bytes)` answers `check_space`, which has then updated `free_inodes` too.
    """

    def __init__(
        self,
        store: Store,
        *,
        post: Post,
        on_durable: Callable[[int], None],
        on_failure: Callable[[Exception], None],
        on_space: Callable[[int], None],
    ) -> None:
        self._store = store
        self._post = post
        self._on_durable = on_durable
        self._on_failure = on_failure
        self._on_space = on_space
        self._asking_space = False
        self._aside_jobs = 0
        self.backlog_bytes_max = BACKLOG_BYTES_MAX
        self.backlog_bytes = 0
        self._overshoot_bytes = 0  # how far the job that filled the backlog exceeded `backlog_bytes_max`
        self.submitted = 0
        self.durable = 0
        self.failure: Exception | None = None
        self.free_inodes: int | None = None  # None if that is unknown, or if the disk does not count them

    # --- jobs ----------------------------------------------------------------------------------------
    @property
    def is_full(self) -> bool:
        """Whether the backlog has reached `backlog_bytes_max`, in which case the node should refuse new operations."""
        return self.backlog_bytes >= self.backlog_bytes_max

    def submit(self, job: Job, size_bytes: int = JOB_BYTES) -> int:
        """Queue a job and return its number. `on_durable` reports when it is durable.

        The node refuses new operations when `is_full` is true. The job that fills the backlog is always accepted,
        because its entries were accepted while there was room. After it, there is room for another `backlog_bytes_max`
        of work that the node can no longer refuse. Beyond that, something is ignoring `is_full`, and a StorageError
        stops the node before its memory runs out. That error is also raised after a failure.
        """
        if self.failure is not None:
            raise StorageError(f"storage has failed: {self.failure}") from self.failure
        if not self.is_full or not self.backlog_bytes:
            self._overshoot_bytes = max(0, self.backlog_bytes + size_bytes - self.backlog_bytes_max)
        elif self.backlog_bytes + size_bytes > 2 * self.backlog_bytes_max + self._overshoot_bytes:
            waiting = f"{self._store.directory}: {self.backlog_bytes} bytes are waiting for the disk"
            raise StorageError(f"{waiting}, which is the most that a node may buffer (twice backlog_bytes_max)")
        self.submitted += 1
        self.backlog_bytes += size_bytes
        self._put((self.submitted, job, size_bytes))
        return self.submitted

    def append(self, entries: Sequence[Entry]) -> int:
        """Queue entries for the log, and return the number of the job."""
        size_bytes = JOB_BYTES + sum(JOB_BYTES + len(entry[0]) for entry in entries)
        return self.submit(lambda store: store.append(entries), size_bytes)

    def check_space(self) -> None:
        """Ask how much space is free on the disk. `on_space` gets the answer. Until then, further calls do nothing."""
        if self._asking_space:
            return
        self._asking_space = True
        self.submit(lambda store: self._post(partial(self._report_space, store.free_bytes(), store.free_inodes())))

    # --- snapshots -----------------------------------------------------------------------------------
    def write_snapshot(
        self, index: int, term: int, chunks: Iterable[bytes], done: Callable[[SnapshotInfo | Exception], None]
    ) -> None:
        """Write a snapshot on the other thread, which also iterates over `chunks`.

        `done` is called on the event loop's thread. It gets the snapshot, or a StorageError if there is none because
        the disk was too full or `chunks` raised that error. The node can continue without the snapshot.
        """

        def steps() -> Steps:
            writer = self._store.begin_snapshot(index, term)
            try:
                for chunk in chunks:
                    writer.write(chunk)
                    yield
                self._post(partial(done, writer.commit()))
            except BaseException:  # includes GeneratorExit, if the worker is closed before the snapshot is done
                writer.abort()
                raise

        self._aside(self._may_fail(steps(), (StorageError,), done))

    def store_received(self, receiver: SnapshotReceiver) -> None:
        """Store a receiver's pending pieces on the other thread. Call this when its `wants_storing` is true."""
        receiver.is_storing = True  # so that a stalled disk queues one such job, and not one for each piece
        self._aside(_once(receiver.store))

    def abort_receiving(self, receiver: SnapshotReceiver) -> None:
        """Remove a receiver's stored data on the other thread, because the node is receiving a different snapshot."""
        self._aside(_once(receiver.abort))

    def finish_receiving(
        self,
        receiver: SnapshotReceiver,
        done: Callable[[SnapshotInfo | Exception | None], None],
        load: Callable[[Iterator[bytes]], object] = lambda _: None,
    ) -> None:
        """Check a received snapshot on the other thread, load it and make it one of this node's snapshots.

        `load` runs on the other thread and gets the chunks. If it raises ValueError or StorageError, the snapshot is
        discarded and `done` gets the error. `done` is called on the event loop's thread. It gets None if the bytes were
        not the announced snapshot or if the disk failed.
        """
        steps = _once(lambda: self._post(partial(done, receiver.finish(load))))
        self._aside(self._may_fail(steps, (StorageError, ValueError), done))

    def _aside(self, steps: Steps) -> None:
        if self._aside_jobs >= ASIDE_JOBS_MAX:
            raise StorageError(
                f"{self._aside_jobs} snapshot jobs are already queued, which is the limit (ASIDE_JOBS_MAX)"
            )
        self._aside_jobs += 1
        self._put_aside(self._counted(steps))

    def _counted(self, steps: Steps) -> Steps:
        try:
            yield from steps
        except Exception as error:  # either the code that produces the chunks has a bug, or the disk has failed
            self._post(partial(self._fail, error))
        self._post(self._count_aside)

    def _count_aside(self) -> None:
        self._aside_jobs -= 1

    def _may_fail(self, steps: Steps, errors: tuple[type[Exception], ...], done: Callable[[Exception], None]) -> Steps:
        """Run the steps. If they raise one of `errors`, pass it to `done`.

        The node keeps running after such an error, unless the disk has failed permanently.
        """
        try:
            yield from steps
        except errors as error:
            self._post(partial(done, error))
            if self._store.failure is not None:
                self._post(partial(self._fail, self._store.failure))

    # --- on the thread that writes the log -------------------------------------------------------------
    def _perform(self, jobs: Sequence[tuple[int, Job, int]]) -> bool:
        """Perform all jobs, sync once and report them as durable. Return False if that failed."""
        try:
            for _, job, _ in jobs:
                job(self._store)
            self._store.sync()
        except Exception as error:  # the disk has failed, or there is a bug, and the node must stop in both cases
            self._post(partial(self._fail, error))
            return False
        self._post(partial(self._done, jobs[-1][0], sum(size for _, _, size in jobs)))
        return True

    def _mark(self) -> bool:
        try:
            self._store.mark()
        except Exception as error:
            self._post(partial(self._fail, error))
            return False
        return True

    # --- on the event loop's thread, posted by the others ------------------------------------------------
    def _done(self, number: int, size_bytes: int) -> None:
        self.durable = number
        self.backlog_bytes -= size_bytes
        self._on_durable(number)

    def _fail(self, error: Exception) -> None:
        if self.failure is None:
            self.failure = error
            self._on_failure(error)

    def _report_space(self, free_bytes: int, free_inodes: int | None) -> None:
        self._asking_space = False
        self.free_inodes = free_inodes
        self._on_space(free_bytes)

    # --- how jobs get to the other threads. The simulator has its own way ---------------------------------
    @abstractmethod
    def start(self) -> None:
        """Start working on jobs."""

    @abstractmethod
    def close(self) -> bool:
        """Perform what is queued for the log and stop. Return False if the disk hangs.

        In that case a write is still in progress, so the caller must not close the store.
        """

    @abstractmethod
    def _put(self, item: tuple[int, Job, int]) -> None: ...

    @abstractmethod
    def _put_aside(self, steps: Steps) -> None: ...


def _once(work: Callable[[], object]) -> Steps:
    work()
    yield


class StorageWorker(BaseStorageWorker):
    """The worker of a real node. It has one thread for the log and one for snapshots.

    Call `start` before anything else, and `close` at the end.
    """

    _jobs: SimpleQueue[tuple[int, Job, int] | None]
    _asides: SimpleQueue[Steps | None]

    def start(self) -> None:
        """Start both threads."""
        self._jobs = SimpleQueue()
        self._asides = SimpleQueue()
        self._closing = threading.Event()
        self._threads = [
            NodeThread("raftstore-log", self._run, self._do_jobs),
            NodeThread("raftstore-snapshots", self._run, self._do_steps),
        ]
        for thread in self._threads:
            thread.start()

    def close(self) -> bool:
        """Perform what is queued for the log, abort unfinished snapshots and stop the threads.

        Blocks for up to CLOSE_MAX_S. Returns False if a thread is still waiting for the disk after that.
        """
        self._closing.set()
        self._jobs.put(None)
        self._asides.put(None)
        end = time.monotonic() + CLOSE_MAX_S
        for thread in self._threads:
            thread.join(max(0.0, end - time.monotonic()))
        return not any(thread.is_alive() for thread in self._threads)

    def _put(self, item: tuple[int, Job, int]) -> None:
        self._jobs.put(item)

    def _put_aside(self, steps: Steps) -> None:
        self._asides.put(steps)

    def _run(self, work: Callable[[], None]) -> None:
        """Run `work`. If the process is out of file descriptors, it waits for one until the worker is closed."""
        with RESERVE.waiting_while(lambda: not self._closing.is_set()):
            work()

    def _do_jobs(self) -> None:
        jobs = self._jobs
        is_open = True
        is_marked = True
        while is_open:
            group = []
            try:  # wait for the first job, and then take all that are already queued
                item = jobs.get() if is_marked else jobs.get(timeout=MARK_AFTER_S)
                while item is not None:
                    group.append(item)
                    item = jobs.get_nowait()
                is_open = False
            except Empty:
                pass
            if not (self._perform(group) if group else self._mark()):
                return  # nothing may be written after a failure
            is_marked = not group

    def _do_steps(self) -> None:
        active: deque[Steps] = deque()
        while not self._closing.is_set():
            if not active or not self._asides.empty():
                steps = self._asides.get()
                if steps is None:
                    return
                active.append(steps)
            steps = active.popleft()
            if next(steps, self) is not self:  # `self` means that there are no more steps
                active.append(steps)
            self._closing.wait(SNAPSHOT_PAUSE_S)
