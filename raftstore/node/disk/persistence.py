"""A node's use of its disk: recovery, writing the log, taking and installing snapshots, and monitoring the disk.

`Persistence` connects the storage layer, which handles files, with Raft, which determines their contents. Everything
here runs on the node's loop. Blocking work is done by the storage worker's threads, which post their results back.

`DiskWatch` monitors whether pending writes become durable, and how much space is left. A leader with an unhealthy disk
transfers leadership to a follower with a healthy one, and continues as a follower. Followers report the state of their
disk in every response to the leader. If no disk is healthy, leadership stays where it is, because moving it would not
help. `DiskState` defines what each state forbids. Why this is safe, and why the cluster keeps making progress:

- A follower that stops accepting entries behaves like one that did not receive them. It acknowledges nothing that is
  not durable, the leader resends the entries, and the majority that commits them consists of other nodes.
- The follower recovers without help. As soon as its disk has written the backlog, the pending responses are sent, and
  the leader continues from the last entry that they acknowledge.
- A node that does not campaign while its disk is stalled could not have won, because its own vote must be durable
  first.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from raftstore.audit.growth import Growth
from raftstore.audit.retention import delete_before_start
from raftstore.audit.trail import AuditTrail
from raftstore.config import ClusterConfig
from raftstore.config.reserves import audit_reserve_bytes
from raftstore.core.core import Core
from raftstore.core.replica import Histogram
from raftstore.errors import DirectoryInUseError, FormatError, StorageError, Unavailable
from raftstore.node.disk.snapshot_keeper import SnapshotKeeper
from raftstore.node.environment import Environment
from raftstore.ownership import StateMachine
from raftstore.ownership.sessions import ReplicaDiverged
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.ownership.sweep import DueIndex
from raftstore.raft.entries import check_entry_formats
from raftstore.raft.journal import DiskState, HardenedJournal
from raftstore.raft.node import HardenedSyncObj
from raftstore.raft.pysyncobj_adapter import LEADER
from raftstore.status import Objection
from raftstore.storage.converted import Conversion, read_conversion
from raftstore.storage.failures import with_remedy
from raftstore.storage.inodes import FREE_INODES, INODES_MIN, INODES_RECOVERED, about_shortage
from raftstore.storage.last_values import KeptValue, read_last_values
from raftstore.storage.markers import check_may_start
from raftstore.storage.owned_disk import OwnedDisk, is_run_for_another
from raftstore.storage.pinned_disk import PinnedDisk
from raftstore.storage.store import Store
from raftstore.storage.values import Entry, HardState, Limits, SnapshotInfo, StoredState
from raftstore.storage.writer import CLOSE_MAX_S, BaseStorageWorker
from raftstore.system.clock import Clock
from raftstore.system.descriptors import ADVICE, RESERVE
from raftstore.system.disk import Disk, OsDisk
from raftstore.system.tasks import shielded
from raftstore.system.threads import DaemonExecutor
from raftstore.system.wording import counted
from raftstore.types import Reason

log = logging.getLogger("raftstore.node")

# Entries before a snapshot stay in memory for slow followers, up to this many bytes and `Environment.keep_entries`.
KEEP_BYTES = 32 << 20
AUDIT_WAIT_S = 10.0  # A snapshot is postponed if the audit files that it waits for make no progress for this long.
SNAPSHOT_AGAIN_S = 30  # how long to wait after a failed snapshot, because the next one may fail too
PUT_OFF_FACTOR = 8  # After this many snapshot intervals, a snapshot is no longer postponed, to bound memory use.

# Snapshots are cheap, so a node writes extra ones that shorten the replay at its next start.
EXTRA_LOG_BYTES_MIN = 2 << 20  # A shorter log is replayed within a second, so it gets no extra snapshot.
EARLY_DIVISOR = 4  # An early snapshot is due after a quarter of the configured interval.
EARLY_SIZE_FACTOR = 8  # It may be this many times larger than the log it covers, which bounds the extra writes.
STOP_SIZE_FACTOR = 16  # Up to this ratio, writing a snapshot at a stop takes less time than replaying the log would.
STOP_SNAPSHOT_MAX_S = 3.0  # how long a graceful shutdown waits for its snapshot
KEEP_VALUES_MAX_S = 5.0  # how long it waits for the file with the last values that it could not save
KEEP_VALUES_POLL_S = 0.02

LOCK_AGAIN_S = 0.05  # how often startup retries the lock on a busy data directory, until `wait_ms` has passed
REOPENS_MAX = 3  # how many times startup reopens a data directory that was replaced in the meantime
POLLS_PER_S = 2  # how often the disk is checked
STALLED_AFTER_S = 5  # without progress for this long, the disk counts as stalled, well before the backlog is full
HAND_OVER_EVERY_S = 2  # A leader accepts no operations during a leadership transfer, so it pauses between attempts.


class StoringRuntime(Protocol):
    """What storage needs from its node. `core` and `audit` exist only after `Persistence.open` has returned."""

    config: ClusterConfig
    node_id: str
    clock: Clock
    environment: Environment
    file_threads: DaemonExecutor
    is_stop_wanted: bool
    failed: tuple[str, str] | None
    core: Core
    audit: AuditTrail

    @property
    def machine(self) -> StateMachine:
        """The node's copy of the ownership machine."""

    def post(self, task: Callable[[], object]) -> None:
        """Call `task` on the node's event loop."""

    def report(self, kind: str, detail: str) -> None:
        """Report an unusual event to the operator."""

    def fail_soon(self, reason: str, detail: str) -> None:
        """Stop serving."""


class Persistence:
    """The storage of one running node. Only the node's event loop uses it."""

    watch: DiskWatch
    files: Disk  # for access to the data directory and the audit files

    def __init__(self, runtime: StoringRuntime) -> None:
        self._runtime = runtime
        self._config = runtime.config
        self._directory = str(runtime.config.node(runtime.node_id).data_dir)
        self._loop = asyncio.get_running_loop()
        self._audit_directory = str(runtime.config.node(runtime.node_id).audit_dir)
        self._audit_growth = Growth(runtime.config, runtime.node_id)
        self._store: Store | None = None
        self.conversion: Conversion | None = None  # set if `raftstore upgrade` created this data directory
        self._last_values: list[KeptValue] = []
        self._writing_snapshot = False
        self._is_worth_waiting_for = False  # whether a graceful shutdown lets the current snapshot finish
        self._snapshot_ended = asyncio.Event()
        self._snapshot_again_ns = 0  # no snapshot before this time, because the last one failed
        # (job number, submission time) for everything that is not on disk yet. Bounded by the worker's backlog.
        self._appended: deque[tuple[int, int]] = deque()
        self.sync_latency = Histogram()  # from when entries are appended to when they are on disk
        self.snapshots_written = 0
        self.bytes_since_snapshot = 0

    async def open(self, until_ns: int) -> StateMachine:
        """Recover the data directory, and return the ownership machine from the latest snapshot.

        The entries after the snapshot are applied later, when the cluster confirms that they are committed. Raises
        StorageError or CorruptionError if the directory cannot be used, or is still in use at `until_ns`.
        """
        runtime = self._runtime
        has_logged = False
        reopens_left = REOPENS_MAX
        while True:
            try:
                return await self._open()
            except DirectoryInUseError as problem:
                if runtime.clock.now_ns() >= until_ns:
                    raise
                if not has_logged:
                    log.warning("%s is waiting for %s, which is %s", runtime.node_id, self._directory, problem.holder)
                    has_logged = True
            except StorageError, OSError:
                if not (reopens_left and isinstance(self.files, PinnedDisk) and self.files.has_changed):
                    raise
                reopens_left -= 1  # A volume was just mounted. The node has not acted yet, so it can use it.
            await asyncio.sleep(LOCK_AGAIN_S)
            if runtime.is_stop_wanted:
                raise Unavailable(
                    Reason.NODE_STOPPING, f"{runtime.node_id} was stopped while it waited for its directory"
                )

    async def _open(self) -> StateMachine:
        self.files = self._runtime.environment.disk()
        if isinstance(self.files, OsDisk):  # A simulated disk has neither mounts nor links.
            is_plain = type(self.files) is OsDisk  # A program's own subclass stays in use.
            if is_plain and await self._in_thread(lambda: is_run_for_another(Path(self._directory))):
                self.files = OwnedDisk()
            self.files = PinnedDisk(self.files, self._directory, self._runtime.fail_soon)
        opening = self._in_thread(self._open_store)
        try:
            store, recovered = await shielded(opening)
            for event in recovered.events:
                self._runtime.report(event.kind, f"{event.file}, at offset {event.offset}: {event.detail}")
            machine = await self._in_thread(lambda: self._restore(recovered.snapshot))
        except BaseException:
            # If this start was cancelled, the other thread keeps running, and the next attempt needs its locks.
            await asyncio.wait((opening,), timeout=CLOSE_MAX_S)
            if self._store is not None:
                await self._in_thread(self._store.close)
                self._store = None
            raise
        self._worker: BaseStorageWorker = self._runtime.environment.storage_worker(
            store,
            post=self._runtime.post,
            on_durable=self._on_durable,
            on_failure=self._on_failure,
            on_space=self._on_space,
        )
        free_bytes_min = self._config.storage.disk_free_min_bytes
        self.watch = DiskWatch(self._worker, self._directory, free_bytes_min, self._runtime.report)
        self._worker.start()
        self.keeper = SnapshotKeeper(
            store, self._worker, self._installed, self._runtime.report, self._runtime.fail_soon
        )
        self.store_id = recovered.store_id
        self.has_start_mark = recovered.has_start_mark
        self.journal = HardenedJournal(
            self,
            base=recovered.snapshot,
            entries=recovered.entries,
            state=recovered.hard_state,
            base_map=machine.cluster_map,
        )
        self._last_snapshot_index = self.journal.base_index
        self.bytes_since_snapshot = sum(len(entry[0]) for entry in recovered.entries)
        return machine

    def _in_thread[T](self, work: Callable[[], T]) -> asyncio.Future[T]:
        return self._loop.run_in_executor(self._runtime.file_threads, work)

    def _open_store(self) -> tuple[Store, StoredState]:
        try:
            return self._recover_store()
        except OSError as error:
            problem = with_remedy(error, self._directory)
            raise StorageError(f"{self._directory}: opening the data directory failed: {problem}") from error

    def _recover_store(self) -> tuple[Store, StoredState]:
        check_may_start(self.files, self._directory)
        delete_before_start(self._config, self._runtime.node_id, self.files, self._report_from_thread)
        store, recovered = Store.open(
            self.files,
            self._directory,
            cluster=self._config.cluster,
            node_id=self._runtime.node_id,
            strategy=self._config.strategy,
            limits=Limits(segment_bytes=self._config.storage.wal_segment_bytes),
            entropy=self._runtime.environment.entropy,
            wall_ms=self._runtime.clock.wall_ms(),
        )
        self._store = store
        check_entry_formats(f"{self._directory}/wal", recovered.entries)
        if recovered.hard_state is None:
            store.set_hard_state(HardState(0, None))
        conversion = read_conversion(self.files, self._directory)
        if conversion is not None and conversion.store_id == recovered.store_id:
            self.conversion = conversion
        self._last_values = self._read_last_values(store)
        if isinstance(self.files, PinnedDisk):
            self.files.pin(recovered.store_id)
        return store, recovered

    def _report_from_thread(self, kind: str, detail: str) -> None:
        self._runtime.post(lambda: self._runtime.report(kind, detail))

    def _read_last_values(self, store: Store) -> list[KeptValue]:
        """Nothing in this file was acknowledged, so the node starts without it if it must."""
        try:
            return read_last_values(self.files, self._directory)
        except (StorageError, OSError) as problem:
            log.warning("%s starts without the last values from its last stop: %s", self._runtime.node_id, problem)
            if not isinstance(problem, (FormatError, OSError)):
                store.forget_last_values()
            return []

    def _restore(self, snapshot: SnapshotInfo | None) -> StateMachine:
        if snapshot is None or self._store is None:
            return StateMachine()
        try:
            return restore(self._store.snapshot_reader().chunks(snapshot))
        except (ValueError, OSError) as problem:
            raise StorageError(
                f"{snapshot.path}: the snapshot cannot be restored: {problem}. If another release wrote it, "
                "use that release"
            ) from None

    async def close(self) -> None:
        """Write what is queued, and release the data directory.

        A disk that fails or hangs now is reported, but does not keep the node from stopping, because everything that
        was acknowledged is already on disk. If the disk hangs, the directory stays locked, because a write may still be
        in progress.
        """
        self._audit_growth.close()
        store, self._store = self._store, None
        if store is None:
            return
        self.keeper.stop_loading()
        if not await self._in_thread(self._worker.close):
            detail = f"{self._directory} stays locked until this process exits, because the disk is not responding"
            self._runtime.report("STORAGE_FAILED", detail)
            return
        try:
            await self._in_thread(self.keeper.close)
            await self._in_thread(store.close)
        except StorageError as problem:
            self._runtime.report("STORAGE_FAILED", str(problem))

    @property
    def failure(self) -> Exception | None:
        """The error that has stopped the storage of this node while it ran, or None."""
        return self._worker.failure

    def mark_replaced(self, text: str) -> None:
        """Queue the mark that keeps this node from starting again. `close` waits for it."""
        self._worker.submit(lambda store: store.mark_replaced(text))

    def mark_copied(self, text: str) -> None:
        """Queue the mark of a copy, which has the same effect."""
        self._worker.submit(lambda store: store.mark_copied(text))

    def mark_forgotten(self, text: str) -> None:
        """Queue the mark of a log whose committed entries the cluster has forgotten, which has the same effect."""
        self._worker.submit(lambda store: store.mark_forgotten(text))

    # --- the last values that a stop could not save (ValueFile) --------------------------------------------------
    def take_last_values(self) -> list[KeptValue]:
        """Return the values that `open` has found. A second call returns none."""
        values, self._last_values = self._last_values, []
        return values

    async def keep_last_values(self, values: Sequence[KeptValue]) -> int:
        """Return how many of the first values are durable. That is 0 if the disk fails or hangs."""
        written: list[int] = []
        try:
            job = self._worker.submit(lambda store: written.append(store.keep_last_values(values)))
        except StorageError:  # The node reports that failure itself.
            return 0
        with suppress(TimeoutError):
            async with asyncio.timeout(KEEP_VALUES_MAX_S):
                while self._worker.durable < job and self._worker.failure is None:  # noqa: ASYNC110 - once in a stop
                    await asyncio.sleep(KEEP_VALUES_POLL_S)
        return written[0] if self._worker.durable >= job else 0

    def forget_last_values(self) -> None:
        """Queue the deletion of the file. If that fails, the next start finds nothing in it that it could save."""
        with suppress(StorageError):
            self._worker.submit(Store.forget_last_values)

    # --- the journal's storage (LogStorage) ----------------------------------------------------------------------
    @property
    def disk(self) -> DiskState:
        """The current health of the disk."""
        return self.watch.state

    def append(self, entries: Sequence[Entry]) -> int:
        """Queue entries for the log, and return the job number."""
        self.bytes_since_snapshot += sum(len(entry[0]) for entry in entries)
        job = self._worker.append(entries)
        self._appended.append((job, self._runtime.clock.now_ns()))
        return job

    def truncate_from(self, index: int) -> int:
        """Queue the removal of the entries from `index` on, and return the job number."""
        return self._worker.submit(lambda store: store.truncate_from(index))

    def set_hard_state(self, term: int, voted_for: str | None) -> int:
        """Queue a new term and vote, and return the job number."""
        return self._worker.submit(lambda store: store.set_hard_state(HardState(term, voted_for)))

    # --- events from the worker --------------------------------------------------------------------------------
    def _on_durable(self, job: int) -> None:
        now = self._runtime.clock.now_ns()
        while self._appended and self._appended[0][0] <= job:
            self.sync_latency.observe_ns(now - self._appended.popleft()[1])
        self._runtime.core.on_durable(job)
        if self.has_start_mark and self.journal.durable_index > 0:  # The node belongs to a cluster now.
            self.has_start_mark = False
            self._worker.submit(Store.remove_start_mark)

    def _on_space(self, free_bytes: int) -> None:
        audit_bytes = self._runtime.audit.free_bytes
        reserve_bytes = audit_reserve_bytes(self._config.storage)
        audit = [] if audit_bytes is None else [Space(self._audit_directory, audit_bytes, reserve_bytes)]
        self.watch.on_space(free_bytes, audit)

    def _on_failure(self, error: Exception) -> None:
        self._runtime.fail_soon(
            "STATE_DIVERGENCE" if isinstance(error, ReplicaDiverged) else "STORAGE_FAILED", str(error)
        )

    # --- housekeeping --------------------------------------------------------------------------------------------
    def tick(self) -> None:
        """Check the disk, and write a snapshot if one is due. The node calls this POLLS_PER_S times a second."""
        core = self._runtime.core
        if core.stopped is not None:
            return
        self.watch.poll()
        if isinstance(self.files, PinnedDisk):  # A simulated disk has neither an archive nor threads.
            self._audit_growth.poll(self._runtime.clock.wall_ms())
        if self.watch.hand_over(core.raft):
            core.ask_step()
        try:
            self._worker.check_space()
        except StorageError as problem:
            self._runtime.fail_soon("STORAGE_FAILED", str(problem))
            return
        if self._is_snapshot_due():
            self._write_snapshot()

    def counters(self) -> dict[str, int]:
        """Return the storage counters for the node's status."""
        return {
            "storage_backlog_bytes": self._worker.backlog_bytes,
            "storage_jobs": self._worker.submitted,
            "snapshots_written": self.snapshots_written,
            "disk_free_bytes": -1 if self.watch.free_bytes is None else self.watch.free_bytes,
        } | self._audit_space()

    def _audit_space(self) -> dict[str, int]:
        """Return the space that the audit trail has and the space that it needs, once both are known."""
        free_bytes = self._runtime.audit.free_bytes
        expected_bytes = self._audit_growth.expected_bytes
        if free_bytes is None or expected_bytes is None:
            return {}
        room_bytes = max(0, free_bytes - self._audit_growth.reserve_bytes)
        return {"audit_room_bytes": room_bytes, "audit_growth_bytes": expected_bytes}

    # --- snapshots -------------------------------------------------------------------------------------------------
    def _is_snapshot_due(self) -> bool:
        if not self._can_write_snapshot():
            return False
        storage = self._config.storage
        entries = self._runtime.core.raft.last_applied - self._last_snapshot_index
        share = max(entries / storage.snapshot_every_entries, self.bytes_since_snapshot / storage.snapshot_every_bytes)
        return share >= 1 or (share * EARLY_DIVISOR >= 1 and self._is_extra_worthwhile(EARLY_SIZE_FACTOR))

    def _can_write_snapshot(self) -> bool:
        raft = self._runtime.core.raft
        if self._writing_snapshot or raft.is_installing or self._runtime.clock.now_ns() < self._snapshot_again_ns:
            return False
        return raft.last_applied > self._last_snapshot_index

    def _is_extra_worthwhile(self, size_factor: int) -> bool:
        """Return whether a snapshot is cheap now, compared with the replay that it saves.

        A node that has not joined yet may still be replaying its log, and a snapshot would slow that down.
        """
        runtime = self._runtime
        if not runtime.core.replica.is_joined or self.disk is not DiskState.FINE:
            return False
        latest = self.keeper.latest()
        size_bytes = 0 if latest is None else latest.size_bytes
        return self.bytes_since_snapshot >= max(EXTRA_LOG_BYTES_MIN, size_bytes // size_factor)

    async def write_last_snapshot(self) -> None:
        """Write a snapshot at a graceful shutdown, if that saves the next start more time than it takes now.

        Call this after the core has closed, when no client or peer is waiting for this node, and while the audit files
        are still open. It returns after STOP_SNAPSHOT_MAX_S at the latest, and `close` then abandons the snapshot. The
        log still has everything.
        """
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_SNAPSHOT_MAX_S):
                if self._writing_snapshot and self._is_worth_waiting_for:
                    await self._snapshot_ended.wait()
                if self._can_write_snapshot() and self._is_extra_worthwhile(STOP_SIZE_FACTOR):
                    self._write_snapshot()
                    await self._snapshot_ended.wait()

    def freeze(self) -> tuple[int, int, FrozenState]:
        """Return the index and term of the last applied entry, and the state after it, for a snapshot."""
        index = self._runtime.core.raft.last_applied
        term = self.journal.term_at(index)
        assert term is not None
        return index, term, FrozenState(self._runtime.machine)

    def _write_snapshot(self) -> None:
        self._writing_snapshot = True
        self._is_worth_waiting_for = self._is_extra_worthwhile(STOP_SIZE_FACTOR)
        self._snapshot_ended.clear()
        self.bytes_since_snapshot = 0
        index, term, frozen = self.freeze()  # It does not change while the other thread reads it.

        def written(info: SnapshotInfo | Exception) -> None:
            frozen.release()
            self._snapshot_written(info)

        self._worker.write_snapshot(index, term, self._after_audit(frozen), written)

    def _after_audit(self, frozen: FrozenState) -> Iterator[bytes]:
        """Yield the state in pieces, as soon as the audit files hold every event that led to it.

        The snapshot allows the log to be compacted, and after a crash the log is the only source for events that are
        missing from the files. Runs on the snapshot thread.
        """
        entries = frozen.index - self._last_snapshot_index
        must = entries >= PUT_OFF_FACTOR * self._config.storage.snapshot_every_entries
        if not must and not self._wait_for_audit(frozen.event_seq):
            raise StorageError(
                f"the snapshot was postponed, because the audit files have made no progress for {AUDIT_WAIT_S:g} s and "
                "need the log; check the disk of the audit directory"
            )
        yield from frozen.chunks()

    def _wait_for_audit(self, number: int) -> bool:
        """Wait for as long as the audit files come closer to this event. Returns whether they hold it."""
        audit = self._runtime.audit
        while True:
            before = audit.durable_number
            if audit.wait_durable(number, AUDIT_WAIT_S):
                return True
            if audit.durable_number == before:
                return False

    def _snapshot_written(self, info: SnapshotInfo | Exception) -> None:
        self._writing_snapshot = False
        self._snapshot_ended.set()
        if self._store is None or self._runtime.failed is not None or self._worker.failure is not None:
            return
        if isinstance(info, Exception):
            self._runtime.report("SNAPSHOT_FAILED", str(info))
            self._snapshot_again_ns = self._runtime.clock.now_ns() + SNAPSHOT_AGAIN_S * 1_000_000_000
            return
        self.snapshots_written += 1
        self._cut_log(info)

    def _cut_log(self, info: SnapshotInfo) -> None:
        """Drop the entries that the new snapshot covers.

        Some of them stay in memory for slow followers. One that is getting a snapshot may need up to the size of a
        snapshot in addition: if more is written during its transfer, its link is too slow for the log itself. The disk
        keeps everything after the previous snapshot, so that the older snapshot plus the log can replace a corrupt
        newer one.
        """
        previous, self._last_snapshot_index = self._last_snapshot_index, info.index
        covered = min(info.index, self._runtime.core.raft.last_applied)
        base = self.journal.base_that_keeps(covered, self._runtime.environment.keep_entries, KEEP_BYTES)
        base = self._runtime.core.raft.base_for_transfers(base, max(KEEP_BYTES, info.size_bytes))
        if base > self.journal.base_index and self._runtime.core.stopped is None:
            self._runtime.core.raft.compact(base)
        self._worker.submit(lambda store: store.drop_through(previous))

    def _installed(self, info: SnapshotInfo, machine: StateMachine, due: DueIndex) -> None:
        self._last_snapshot_index = info.index
        self.bytes_since_snapshot = 0
        self._runtime.core.replica.install(machine, due)
        self._runtime.audit.skip_to(machine.event_seq, machine.index, machine.head)
        self._runtime.report("SNAPSHOT_INSTALLED", f"entry {info.index} of term {info.term}, {info.size_bytes} bytes")
        self._runtime.core.ask_step()


class Space(NamedTuple):
    """The free space in a directory, and how much of it the node needs to accept new sessions."""

    directory: str
    free_bytes: int
    needed_bytes: int


class DiskWatch:
    """Watches the disk of one node. Only the node's event loop uses it."""

    def __init__(
        self, worker: BaseStorageWorker, directory: str, free_bytes_min: int, report: Callable[[str, str], None]
    ) -> None:
        self._worker = worker
        self._directory = directory
        self._free_bytes_min = free_bytes_min
        self._report = report
        self._durable = 0  # the last job that was on disk at the last poll
        self._idle_polls = 0  # consecutive polls that found pending jobs and no progress
        self._is_stalled = False
        self._shortage: Space | None = None
        self._pause_polls = 0  # how many polls must pass before the next leadership transfer
        self.free_bytes: int | None = None
        self.inode_shortage: Objection | None = None  # as `raftstore doctor` would report it

    @property
    def state(self) -> DiskState:
        """The current health of the disk."""
        if self._worker.is_full:
            return DiskState.FULL
        if self._is_stalled:
            return DiskState.STALLED
        return DiskState.SHORT if self._shortage else DiskState.FINE

    def why_refused(self) -> str | None:
        """Return why the disk cannot accept new operations from callers, or None if it is healthy."""
        state = self.state
        if state is DiskState.FINE:
            return None
        if state is DiskState.SHORT and self._shortage:
            directory, free_bytes, _ = self._shortage
            return f"disk space is low ({free_bytes} bytes free in {directory})"
        advice = ADVICE if RESERVE.is_exhausted else "it is too slow or hung, so check the disk and the kernel log"
        return f"{self._worker.backlog_bytes} bytes are waiting for the disk of {self._directory}; {advice}"

    def health(self) -> tuple[bool, str]:
        """Return whether the disk is responding at all, and a human-readable detail."""
        worker = self._worker
        if worker.failure is not None:
            return False, f"failed: {worker.failure}"
        if self._idle_polls >= STALLED_AFTER_S * POLLS_PER_S:
            waiting = counted(worker.submitted - worker.durable, "write pending", "writes pending")
            return False, f"{waiting} for more than {STALLED_AFTER_S} s"
        return True, "ok"

    def on_space(self, free_bytes: int, elsewhere: Sequence[Space] = ()) -> None:
        """Record the free space. Reports an event when it drops below the minimum, and when it recovers.

        `elsewhere` has the audit directory, because a node that went on with a full audit disk would have to leave
        events out.
        """
        self.free_bytes = free_bytes
        places = [Space(self._directory, free_bytes, self._free_bytes_min), *elsewhere]
        before = self._shortage
        self._shortage = next((place for place in places if place.free_bytes < place.needed_bytes), None)
        if self._shortage and not before:
            directory, left_bytes, needed_bytes = self._shortage
            limit = "storage.disk_free_min_bytes is" if directory == self._directory else "the audit trail needs"
            found = f"{directory}: {left_bytes} bytes free, but {limit} {needed_bytes}"
            self._report("DISK_SHORT", f"{found}; this node refuses new sessions until you free up space")
        elif before and not self._shortage:
            found = next(f"{path}: {size} bytes free" for path, size, _ in places if path == before.directory)
            self._report("DISK_SHORT_OVER", f"{found}, so this node accepts operations again")
        self._note_inodes(self._worker.free_inodes)

    def _note_inodes(self, free_inodes: int | None) -> None:
        """Only report a shortage. The node works until its next file is due, and refusals would free no inode."""
        was_short = self.inode_shortage is not None
        if free_inodes is None or free_inodes >= (INODES_RECOVERED if was_short else INODES_MIN):
            self.inode_shortage = None
            if was_short:
                log.info("%s is no longer short of inodes", self._directory)
            return
        detail = about_shortage(self._directory, free_inodes)
        remedy = f"{FREE_INODES.capitalize()}."
        self.inode_shortage = Objection(name="disk", verdict="problem", detail=detail, remedy=remedy)
        if not was_short:
            log.warning("%s; %s", detail, FREE_INODES)

    def poll(self) -> None:
        """Check whether the disk is making progress. The node calls this POLLS_PER_S times a second.

        It counts polls rather than seconds. No polls happen while this process is paused, so a pause does not count as
        a disk stall.
        """
        worker = self._worker
        stands_still = worker.durable == self._durable and worker.submitted > worker.durable
        self._durable = worker.durable
        self._idle_polls = self._idle_polls + 1 if stands_still else 0
        if not self._is_stalled:
            if worker.is_full or self._idle_polls >= STALLED_AFTER_S * POLLS_PER_S:
                self._is_stalled = True
                self._report("DISK_STALLED", f"this node refuses new sessions, because {self.why_refused()}")
        elif not stands_still and worker.backlog_bytes <= worker.backlog_bytes_max // 2:
            self._is_stalled = False
            detail = f"{self._directory}: the disk is responding, so this node accepts operations again"
            self._report("DISK_STALLED_OVER", detail)

    def hand_over(self, raft: HardenedSyncObj) -> bool:
        """Ask a healthy follower to take over, if this node is the leader and its disk is unhealthy.

        Call this after each `poll`. It keeps trying for as long as this node is the leader. Returns whether it started
        a transfer, in which case the Raft node needs a step.
        """
        self._pause_polls = max(0, self._pause_polls - 1)
        if self.state is DiskState.FINE or raft.role != LEADER or raft.is_transferring or self._pause_polls:
            return False
        if raft.transfer_leadership() is None:
            return False
        self._pause_polls = HAND_OVER_EVERY_S * POLLS_PER_S
        return True
