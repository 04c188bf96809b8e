"""A simulated disk that takes time, can fail, and may lose unsynced writes in a crash. Also the worker that uses it.

Calls return at once, but each sync takes virtual time. `cursor` is the time that the calling thread has reached. Every
change notes when it was made, and every sync when it will be done. A power loss keeps all syncs that are done by then.
Of the other writes it may keep any part, torn anywhere. A failed sync loses the data that it should have made durable,
although the data can still be read.
"""

from __future__ import annotations

import errno
import posixpath
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Any, NamedTuple

from jepsen_like.sim.virtual_time import Scheduler, SimLoop
from raftstore.store.storage.worker import MARK_AFTER_S, Job, Worker

TORN_STEPS = (1, 7, 64, 512)  # sizes of the pieces of a torn write that survive
WAKE_NS = 15_000  # how long a sleeping thread needs to wake up
PAUSE_NS = 500_000  # between two steps of a snapshot
ROOMY_BYTES = 1 << 40  # the size of a disk that is not running full


class Change(NamedTuple):
    """One change of a file's bytes: a write, a growth or a cut."""

    kind: str
    offset: int
    data: bytes
    at: int


class NameChange(NamedTuple):
    """One change of a directory. `inode` is None for a removal, and `old` is the name that a rename took away."""

    path: str
    inode: Inode | None
    old: str | None
    at: int


class Inode:
    """A file: what survives for sure, what a reader sees, and the changes between the two."""

    __slots__ = ("current", "durable", "syncing", "unsynced")

    def __init__(self) -> None:
        self.durable = bytearray()
        self.current = bytearray()
        self.unsynced: list[Change] = []
        self.syncing: list[tuple[int, list[Change]]] = []  # (when the sync is done, what it covers)

    def settle(self, now: int) -> None:
        """Make durable what was synced by `now`."""
        while self.syncing and self.syncing[0][0] <= now:
            for change in self.syncing.pop(0)[1]:
                apply_change(self.durable, change)

    def pending(self) -> list[Change]:
        """The changes that a reader sees and that are not durable yet, oldest first."""
        return [change for _, covered in self.syncing for change in covered] + self.unsynced


def apply_change(content: bytearray, change: Change) -> None:
    """Carry out one change of a file's bytes."""
    kind, offset, data, _ = change
    if kind == "write":
        if len(content) < offset + len(data):
            content.extend(bytes(offset + len(data) - len(content)))
        content[offset : offset + len(data)] = data
    elif kind == "grow":
        content.extend(bytes(max(0, offset - len(content))))
    else:
        del content[offset:]
        content.extend(bytes(offset - len(content)))


class SimFile:
    """One open file (ports.File)."""

    def __init__(self, disk: SimDisk, path: str, inode: Inode, *, read_only: bool) -> None:
        self._disk, self._path, self._inode, self._read_only = disk, path, inode, read_only

    def _change(self, kind: str, offset: int, data: bytes, end: int) -> None:
        if self._read_only:
            raise OSError(errno.EBADF, "not open for writing")
        inode, disk = self._inode, self._disk
        disk.need(end - len(inode.current))
        try:
            disk.may_fail("write", self._path)
        except OSError:
            data = data[: disk.rng.randint(0, len(data))]  # a failed write leaves any part of its data behind
            raise
        finally:
            change = Change(kind, offset, data, disk.cursor)
            apply_change(inode.current, change)
            inode.unsynced.append(change)

    def pwrite(self, data: bytes, offset: int) -> None:
        self._change("write", offset, bytes(data), offset + len(data))

    def pread(self, size: int, offset: int) -> bytes:
        return bytes(self._inode.current[offset : offset + size])

    def preallocate(self, size: int) -> None:
        self._change("grow", size, b"", size)

    def truncate(self, size: int) -> None:
        self._change("cut", size, b"", size)

    def datasync(self) -> None:
        inode, disk = self._inode, self._disk
        covered, inode.unsynced = inode.unsynced, []
        inode.settle(disk.began)
        through = disk.sync_time(self._path)
        disk.may_fail("sync", self._path)
        inode.syncing.append((through, covered))

    def size(self) -> int:
        return len(self._inode.current)

    def close(self) -> None:
        """There is nothing to release."""


class SimDisk:
    """The disk of one node (ports.Disk). It survives the node's processes."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.cursor = 0  # the virtual time that the calling thread has reached
        self.began = 0  # when the thread's present piece of work began; syncs that were done by then survive a crash
        self.usual_ns = (100_000, 2_000_000)  # how long a sync takes while nothing is wrong
        self.sync_min_ns, self.sync_max_ns = self.usual_ns
        self.hangs_until = 0  # no sync ends before that
        self.hangs_below = "/"  # syncs in other directories do not hang
        self.capacity_bytes = ROOMY_BYTES
        self.told_free: int | None = None  # the free bytes that the system reports, if it reports something else
        self.fail_in: dict[str, int] = {}  # for a kind of call, how many still succeed before one fails
        self.fails_below = "/"  # calls for other directories neither count nor fail
        self.failures = 0
        self._had_trouble = False
        self.names: dict[str, Inode] = {}
        self._durable_names: dict[str, Inode] = {}
        self._directories: dict[str, None] = {"/": None}
        self._unsynced_names: dict[str, list[NameChange]] = {}
        self._syncing_names: list[tuple[int, list[NameChange]]] = []
        self._locked: dict[str, None] = {}
        # What the world knows about the node's data on this disk.
        self.store_id = 0  # of the data directory, or 0 if no process has run on it yet
        self.cluster_id = ""  # to which it belongs, or "" if the node knows none
        self.audited = 0  # the last audit event that is durable
        self.is_damaged = False  # whether a byte at rest was flipped, or the state is wrong
        self.is_wrong = False  # whether the state changed in memory, so that snapshots may hold that

    # --- time and trouble ------------------------------------------------------------------------------------
    def begin(self, now: int) -> None:
        """A thread begins a piece of work."""
        self.began = self.cursor = now

    def sync_time(self, path: str) -> int:
        """A sync begins. Returns when it will be done."""
        if path.startswith(self.hangs_below):
            self.cursor = max(self.cursor, self.hangs_until)
        self.cursor += self.rng.randint(self.sync_min_ns, self.sync_max_ns)
        return self.cursor

    def need(self, more_bytes: int) -> None:
        if more_bytes > 0 and more_bytes > self._room_bytes():
            self.failures += 1
            raise OSError(errno.ENOSPC, "no space left on device")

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
        """Whether it has ever been short of space, or has hung."""
        return (
            self._had_trouble or self.told_free is not None or self.capacity_bytes < ROOMY_BYTES or self.hangs_until > 0
        )

    def at_usual_speed(self) -> None:
        self.sync_min_ns, self.sync_max_ns = self.usual_ns

    def hang(self, until: int, below: str = "/") -> None:
        """Nothing in this directory becomes durable until then."""
        self.hangs_until, self.hangs_below = max(self.hangs_until, until), below

    def heal(self) -> None:
        """The disk works again and has enough room. A sync that hangs already still takes its full time."""
        self._had_trouble = self.has_had_trouble
        self.hangs_until, self.hangs_below = 0, "/"
        self.told_free = None
        self.fail_in.clear()
        self.fails_below = "/"
        self.capacity_bytes = ROOMY_BYTES
        self.at_usual_speed()

    # --- the end of a process ----------------------------------------------------------------------------------
    def kill(self, now: int) -> None:
        """The process has ended, and the machine runs on. What was written by `now` can be read, durable or not."""
        self._settle(now)
        self._locked.clear()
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
        """The machine has stopped. Each change that was not synced survives with probability `keep`, whole or torn."""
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
        rng = self.rng
        if change.kind != "write" or rng.random() < 0.4:
            apply_change(content, change)
            return
        step = rng.choice(TORN_STEPS)
        starts = list(range(0, len(change.data), step))
        if rng.random() < 0.5:
            starts = starts[: rng.randint(0, len(starts))]
        else:
            starts = [start for start in starts if rng.random() < 0.5]
        for start in starts:
            piece = change.data[start : start + step]
            apply_change(content, Change("write", change.offset + start, piece, change.at))

    def wipe(self, but: str | None = None) -> None:
        """The disk was replaced by an empty one, to which somebody has copied the directory `but`."""
        kept = {name: inode for name, inode in self.names.items() if but is not None and name.startswith(f"{but}/")}
        self.names = dict(kept)
        self._durable_names = dict(kept)
        self._unsynced_names.clear()
        self._syncing_names.clear()
        self._directories = {"/": None}
        self._locked.clear()
        self.store_id, self.cluster_id = 0, ""
        if but is None:
            self.audited = 0
        else:
            self.makedirs(but)
        self.is_damaged = self.is_wrong = False

    def flip(self, begin: str = "") -> str | None:
        """Flip one bit of a byte that is not zero, in a file whose path has this beginning.

        Returns where, or None if there is no such file.
        """
        paths = sorted(p for p, inode in self.names.items() if p.startswith(begin) and inode.current.strip(b"\0"))
        if not paths:
            return None
        path = self.rng.choice(paths)
        inode = self.names[path]
        used = len(inode.current.rstrip(b"\0"))
        offset, bit = self.rng.randrange(used), 1 << self.rng.randrange(8)
        inode.current[offset] ^= bit
        if offset < len(inode.durable):
            inode.durable[offset] ^= bit
        return f"{path}:{offset}"

    def used_bytes(self) -> int:
        return sum(len(inode.current) for inode in self.names.values())

    # --- ports.Disk ------------------------------------------------------------------------------------------
    def open(self, path: str, *, create: bool = False, read_only: bool = False) -> SimFile:
        inode = self.names.get(path)
        if inode is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, "no such file", path)
            self._check_directory(path)
            inode = Inode()
            self._rename(NameChange(path, inode, None, self.cursor))
        return SimFile(self, path, inode, read_only=read_only)

    def exists(self, path: str) -> bool:
        return path in self.names or path in self._directories

    def listdir(self, path: str) -> list[str]:
        if path not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        inside = [name for name in [*self.names, *self._directories] if posixpath.dirname(name) == path and name != "/"]
        return sorted(posixpath.basename(name) for name in inside)

    def makedirs(self, path: str) -> None:
        while path not in self._directories:
            self._directories[path] = None
            path = posixpath.dirname(path)

    def rename(self, old: str, new: str) -> None:
        if old not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", old)
        self._rename(NameChange(new, self.names[old], old, self.cursor))

    def unlink(self, path: str) -> None:
        if path not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", path)
        self._rename(NameChange(path, None, None, self.cursor))

    def sync_dir(self, path: str) -> None:
        if path not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", path)
        through = self.sync_time(path)
        self.may_fail("sync", path)
        self._syncing_names.append((through, self._unsynced_names.pop(path, [])))

    def free_bytes(self, path: str) -> int:
        return self._room_bytes() if self.told_free is None else self.told_free

    def _room_bytes(self) -> int:
        if self.capacity_bytes == ROOMY_BYTES:
            return self.capacity_bytes
        return self.capacity_bytes - self.used_bytes()

    def lock(self, path: str) -> Callable[[], None]:
        if path in self._locked:
            raise BlockingIOError(errno.EAGAIN, "held by process 1")
        self._check_directory(path)
        self._locked[path] = None
        return lambda: self._locked.pop(path, None)

    # --- inside ------------------------------------------------------------------------------------------------
    def _check_directory(self, path: str) -> None:
        if posixpath.dirname(path) not in self._directories:
            raise FileNotFoundError(errno.ENOENT, "no such directory", posixpath.dirname(path))

    def _rename(self, change: NameChange) -> None:
        self.may_fail("write", change.path)
        apply_name(self.names, change)
        self._unsynced_names.setdefault(posixpath.dirname(change.path), []).append(change)

    def _settle(self, now: int) -> None:
        through = sorted((sync for sync in self._syncing_names if sync[0] <= now), key=lambda sync: sync[0])
        self._syncing_names = [sync for sync in self._syncing_names if sync[0] > now]
        for _, changes in through:
            for change in changes:
                apply_name(self._durable_names, change)
        for inode in [*self.names.values(), *self._durable_names.values()]:
            inode.settle(now)


def apply_name(names: dict[str, Inode], change: NameChange) -> None:
    """Carry out one change of a directory."""
    if change.old is not None:
        names.pop(change.old, None)
    if change.inode is None:
        names.pop(change.path, None)
    else:
        names[change.path] = change.inode


class SimWorker(Worker):
    """The storage worker of one life of a process. Events take the place of the production worker's two threads.

    One thread writes the log: it takes everything that waits, and syncs once. The other writes snapshots, one step at a
    time. What they write is durable, and reported, when the disk has taken its time, not when the event runs.
    """

    def __init__(self, scheduler: Scheduler, loop: SimLoop, disk: SimDisk, store: Any, **options: Any) -> None:
        super().__init__(store, **options)
        self._scheduler = scheduler
        self._loop = loop
        self._disk = disk
        self._jobs: deque[tuple[int, Job, int]] = deque()
        self._steps: deque[Iterator[None]] = deque()
        self._is_busy = self._is_busy_aside = self._is_closed = False
        self._through_ns = 0  # when the last group of jobs is durable

    def start(self) -> None:
        """There is nothing to start, because every job brings its own events."""

    def close(self) -> bool:
        """Do what is queued for the log, and give up unfinished snapshots. A thread of the process calls this."""
        self._is_closed = True
        if self._loop.life.is_cut_off:
            return False  # The disk belongs to the next process. To this one it seems to hang.
        jobs = list(self._jobs)
        self._jobs.clear()
        self._steps.clear()
        self._disk.cursor = max(self._disk.cursor, self._through_ns)  # it waits for the log's thread
        if jobs and self.failure is None and self._store.failure is None:
            self._perform(jobs)
        return True

    # --- the log's thread ------------------------------------------------------------------------------------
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

    # --- the snapshots' thread -------------------------------------------------------------------------------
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
