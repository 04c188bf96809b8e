"""A simulated disk that takes time, can fail, and may lose unsynced writes in a crash, plus its storage worker.

Calls return immediately, but each sync takes virtual time. `cursor` is the time that the calling thread has reached.
Every change records when it was made, and every sync when it will complete. A power loss preserves all completed syncs.
Any part of the other writes may survive, torn at any point. A failed sync loses the data that it should have made
durable, although that data remains readable.
"""

import errno
import posixpath
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Any

from jepsen_like.sim.machine.memory_disk import (
    ROOMY_BYTES,
    Change,
    Inode,
    MemoryDisk,
    NameChange,
    apply_change,
    apply_name,
    apply_torn,
)
from jepsen_like.sim.machine.virtual_time import Scheduler, SimLoop
from raftstore.storage.writer import MARK_AFTER_S, BaseStorageWorker, Job, Post

WAKE_NS = 15_000  # how long a sleeping thread takes to wake up
PAUSE_NS = 500_000  # between two steps of a snapshot


class SimDisk(MemoryDisk):
    """The disk of one node (ports.Disk). It survives the node's processes."""

    def __init__(self, rng: Random) -> None:
        super().__init__()
        self.rng = rng
        self.began = 0  # when the thread started its current work; syncs completed by then survive a crash
        self.usual_ns = (100_000, 2_000_000)  # how long a sync takes on a healthy disk
        self.sync_min_ns, self.sync_max_ns = self.usual_ns
        self.hangs_until = 0  # no sync completes before this time
        self.hangs_below = "/"  # syncs in other directories do not hang
        self.stalls_until = 0  # the same for all directories, but too brief to count as a fault
        self.reported_free: int | None = None  # overrides the free space that the system reports
        self.fail_in: dict[str, int] = {}  # by kind of call, how many more succeed before one fails
        self.fails_below = "/"  # calls for other directories neither count nor fail
        self.failures = 0
        self._had_trouble = False
        self._syncing_names: list[tuple[int, list[NameChange]]] = []
        # What the world knows about the node's data on this disk.
        self.store_id = 0  # of the data directory, or 0 if no process has run on it yet
        self.cluster_id = ""  # the cluster of the data directory, or "" if it has none yet
        self.audited = 0  # the last durable audit event
        self.is_damaged = False  # whether a stored bit was flipped or the state is corrupt
        self.is_wrong = False  # whether the state was corrupted in memory, so snapshots may be affected

    # --- time and faults -------------------------------------------------------------------------------------
    def begin(self, now: int) -> None:
        """Start a piece of work on a thread."""
        self.began = self.cursor = now

    def sync_time(self, path: str) -> int:
        """Start a sync and return when it will complete."""
        if path.startswith(self.hangs_below):
            self.cursor = max(self.cursor, self.hangs_until)
        self.cursor = max(self.cursor, self.stalls_until)
        self.cursor += self.rng.randint(self.sync_min_ns, self.sync_max_ns)
        return self.cursor

    def need(self, more_bytes: int) -> None:
        try:
            super().need(more_bytes)
        except OSError:
            self.failures += 1
            raise

    def may_fail(self, kind: str, path: str) -> None:
        """Raise OSError if this is the call that was chosen to fail."""
        left = self.fail_in.get(kind)
        if left is None or not path.startswith(self.fails_below):
            return
        if left > 0:
            self.fail_in[kind] = left - 1
            return
        del self.fail_in[kind]
        self.failures += 1
        raise OSError(errno.EIO, "input/output error")

    @property
    def has_had_trouble(self) -> bool:
        """Whether the disk has ever been low on space or has hung."""
        return (
            self._had_trouble
            or self.reported_free is not None
            or self.capacity_bytes < ROOMY_BYTES
            or self.hangs_until > 0
        )

    def at_usual_speed(self) -> None:
        self.sync_min_ns, self.sync_max_ns = self.usual_ns

    def hang(self, until: int, below: str = "/") -> None:
        """Block all syncs under this directory until the given time."""
        self.hangs_until, self.hangs_below = max(self.hangs_until, until), below

    def heal(self) -> None:
        """Make the disk healthy again, with enough space. A sync that is already hanging still takes its full time."""
        self._had_trouble = self.has_had_trouble
        self.hangs_until, self.hangs_below = 0, "/"
        self.reported_free = None
        self.fail_in.clear()
        self.fails_below = "/"
        self.capacity_bytes = ROOMY_BYTES
        self.at_usual_speed()

    # --- crashes -----------------------------------------------------------------------------------------------
    def kill(self, now: int) -> None:
        """Simulate a process crash. Everything written by `now` stays readable, whether durable or not."""
        self._settle(now)
        self.locked.clear()
        names = dict(self._durable_names)
        pending = [change for _, covered in self._syncing_names for change in covered]
        pending += [change for changes in self._unsynced_names.values() for change in changes]
        kept = sorted((change for change in pending if change.at <= now), key=lambda change: change.at)
        self._syncing_names.clear()
        self._unsynced_names.clear()
        for change in kept:
            apply_name(names, change)
            self._unsynced_names.setdefault(posixpath.dirname(change.path), []).append(change)
        for inode in names.values():
            inode.unsynced = [change for change in inode.pending() if change.at <= now]
            inode.syncing.clear()
            inode.current = bytearray(inode.durable)
            for written in inode.unsynced:
                apply_change(inode.current, written)
        self.names = names

    def lose_power(self, now: int, keep: float) -> None:
        """Simulate a power loss. Each unsynced change survives with probability `keep`, whole or torn."""
        self.kill(now)
        names = dict(self._durable_names)
        for changes in self._unsynced_names.values():
            for change in changes:
                if self.rng.random() < keep:
                    apply_name(names, change)
        self._unsynced_names.clear()
        done: dict[int, None] = {}
        for inode in names.values():
            if id(inode) not in done:
                done[id(inode)] = None
                self._survive(inode, keep)
        self.names = names
        self._durable_names = dict(names)

    def _survive(self, inode: Inode, keep: float) -> None:
        changes, inode.unsynced = inode.unsynced, []
        if changes:
            self.rng.shuffle(changes)
            for change in changes:
                if self.rng.random() < keep:
                    self._survive_torn(inode.durable, change)
        inode.current = bytearray(inode.durable)

    def _survive_torn(self, content: bytearray, change: Change) -> None:
        if change.kind != "write" or self.rng.random() < 0.4:
            apply_change(content, change)
        else:
            apply_torn(content, change, self.rng)

    def wipe(self, but: str | None = None) -> None:
        """Replace the disk with an empty one that holds only a copy of the directory `but`."""
        kept = {name: inode for name, inode in self.names.items() if but is not None and name.startswith(f"{but}/")}
        self.names = dict(kept)
        self._durable_names = dict(kept)
        self._unsynced_names.clear()
        self._syncing_names.clear()
        self._directories = {"/"}
        self.locked.clear()
        self.store_id, self.cluster_id = 0, ""
        if but is None:
            self.audited = 0
        else:
            self.makedirs(but)
        self.is_damaged = self.is_wrong = False

    def flip(self, begin: str = "") -> str | None:
        """Flip one bit of a nonzero byte in a file whose path starts with `begin`.

        Return the location, or None if there is no such file.
        """
        paths = sorted(p for p, inode in self.names.items() if p.startswith(begin) and inode.current.strip(b"\0"))
        if not paths:
            return None
        path = self.rng.choice(paths)
        inode = self.names[path]
        used = len(inode.current.rstrip(b"\0"))
        offset, bit = self.rng.randrange(used), 1 << self.rng.randrange(8)
        inode.flip(offset, bit)
        return f"{path}:{offset}"

    # --- abstract methods of `MemoryDisk` ----------------------------------------------------------------------
    def change_file(self, path: str, inode: Inode, change: Change) -> None:
        try:
            self.may_fail("write", path)
        except OSError:  # A failed write may leave a prefix of its data behind.
            change = change._replace(data=change.data[: self.rng.randint(0, len(change.data))])
            raise
        finally:
            inode.change(change)

    def sync_file(self, path: str, inode: Inode) -> None:
        inode.settle(self.began)
        through = self.sync_time(path)
        try:
            self.may_fail("sync", path)
        except OSError:
            inode.fail_sync()
            raise
        inode.sync(through)

    def change_directory(self, change: NameChange) -> None:
        self.may_fail("write", change.path)
        self._note_name(change)

    def sync_directory(self, path: str) -> None:
        through = self.sync_time(path)
        self.may_fail("sync", path)
        self._syncing_names.append((through, self._unsynced_names.pop(path, [])))

    def free_bytes(self, path: str) -> int:
        return self.room_bytes() if self.reported_free is None else self.reported_free

    def room_bytes(self) -> int:
        return ROOMY_BYTES if self.capacity_bytes == ROOMY_BYTES else super().room_bytes()

    # --- internals ---------------------------------------------------------------------------------------------
    def _settle(self, now: int) -> None:
        through = sorted((sync for sync in self._syncing_names if sync[0] <= now), key=lambda sync: sync[0])
        self._syncing_names = [sync for sync in self._syncing_names if sync[0] > now]
        for _, changes in through:
            for change in changes:
                apply_name(self._durable_names, change)
        for inode in [*self.names.values(), *self._durable_names.values()]:
            inode.settle(now)


class SimWorker(BaseStorageWorker):
    """The storage worker of one process. Scheduler events replace the two threads of the production worker.

    One thread writes the log: it takes all queued jobs and syncs once. The other writes snapshots, one step at a time.
    Their writes become durable, and are reported, after the disk's delay rather than when the event runs.
    """

    def __init__(
        self, scheduler: Scheduler, loop: SimLoop, disk: SimDisk, store: Any, *, post: Post, **options: Any
    ) -> None:
        super().__init__(store, post=lambda report: post(partial(self._deliver, report)), **options)
        self._scheduler = scheduler
        self._loop = loop
        self._disk = disk
        self._jobs: deque[tuple[int, Job, int]] = deque()
        self._steps: deque[Iterator[None]] = deque()
        self._is_busy = self._is_busy_aside = self._is_closed = False
        self._through_ns = 0  # when the last group of jobs becomes durable

    def start(self) -> None:
        """Do nothing: each job schedules its own events."""

    def close(self) -> bool:
        """Finish the queued log jobs and abandon unfinished snapshots. Called from a thread of the process."""
        self._is_closed = True
        if self._loop.life.is_cut_off:
            return False  # The disk belongs to the next process. To this one it appears to hang.
        jobs = list(self._jobs)
        self._jobs.clear()
        self._steps.clear()
        self._disk.cursor = max(self._disk.cursor, self._through_ns)  # wait for the log thread
        if jobs and self.failure is None and self._store.failure is None:
            self._perform(jobs)
        return True

    def _deliver(self, report: Callable[[], None]) -> None:
        """Pass on a thread's report, unless the process has lost its disk, which abandoned the work in progress."""
        if not self._loop.life.is_cut_off:
            report()

    # --- the log thread --------------------------------------------------------------------------------------
    def _put(self, item: tuple[int, Job, int]) -> None:
        self._jobs.append(item)
        if not self._is_busy:
            self._is_busy = True
            self._later(self._scheduler.now + WAKE_NS, self._work)

    def _work(self) -> None:
        if self._is_closed or self._store.failure is not None or self._loop.life.is_cut_off:
            return
        if not self._jobs:
            self._is_busy = False
            self._later(self._scheduler.now + int(MARK_AFTER_S * 1e9), partial(self._mark_if_quiet, self.submitted))
            return
        group = list(self._jobs)
        self._jobs.clear()
        self._loop.begin_thread(self._scheduler.now)
        is_sound = self._perform(group)
        done_at = self._through_ns = self._loop.end_thread()
        if is_sound:
            self._later(done_at, self._work)

    def _mark_if_quiet(self, submitted: int) -> None:
        is_open = not self._is_closed and not self._loop.life.is_cut_off
        if self.submitted == submitted and is_open and self._store.failure is None:
            self._loop.begin_thread(self._scheduler.now)
            self._mark()
            self._loop.end_thread()

    # --- the snapshot thread ---------------------------------------------------------------------------------
    def _put_aside(self, steps: Iterator[None]) -> None:
        self._steps.append(steps)
        if not self._is_busy_aside:
            self._is_busy_aside = True
            self._later(self._scheduler.now + WAKE_NS, self._work_aside)

    def _work_aside(self) -> None:
        if self._loop.life.is_cut_off:
            return
        if not self._steps:
            self._is_busy_aside = False
            return
        steps = self._steps.popleft()
        self._loop.begin_thread(self._scheduler.now)
        if next(steps, self) is not self:
            self._steps.append(steps)
        self._later(self._loop.end_thread() + PAUSE_NS, self._work_aside)

    def _later(self, when: int, work: Any) -> None:
        self._scheduler.at(when, work, life=self._loop.life)
