"""The data directory of one node. `Store` opens it, recovers what it holds, and is the only way to change it.

    DATA/lock            held by the process that uses the directory
    DATA/identity        which node the directory belongs to (identity.py)
    DATA/first_start     the marker of `raftstore init`, until the node belongs to a cluster (markers.py)
    DATA/replaced        a marker: a restored cluster has replaced this node's cluster (markers.py)
    DATA/copied          a marker: this directory was found to be a copy (markers.py)
    DATA/last_values     the last values that a stop could not save, until the next start has (last_values.py)
    DATA/hard_state      term and vote (hard_state.py)
    DATA/wal/*.wal       the log (wal.py)
    DATA/snapshots/*     the newest snapshots (snapshot.py)

The other modules in this package define the formats. This one defines the order in which things must become durable,
because each rule about that order involves two of them:

- A term is stored before the first log entry of that term. A log with a newer term than the `hard_state` file therefore
  proves that a vote may be lost, and the node refuses to start.
- A snapshot is durable before the log drops the entries that it covers, so there is never a gap between the two.
- The identity of a new directory is written last, so a directory with an identity must have a log.

At startup, the store repairs only what a crash can leave behind. It refuses everything else with a CorruptionError,
because a node that guesses could forget a vote or an acknowledged entry. If any file is in another release's format,
it refuses with a FormatError before it repairs anything (format_check.py).

The first failed write or sync of the log, of the hard state or of a snapshot's name is fatal. Every later call raises
the same StorageError, and nothing is retried. After a failed sync the kernel may report success for the next one
although the data never reached the disk. Only a snapshot that is still being written may fail without harm, because
nothing relies on it yet.
"""

import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager

from raftstore.errors import CorruptionError, DirectoryInUseError, StorageError
from raftstore.storage import identity as identities
from raftstore.storage import last_values
from raftstore.storage.failures import with_remedy
from raftstore.storage.format_check import check_formats
from raftstore.storage.hard_state import HardStateFile
from raftstore.storage.markers import (
    read_start_mark,
    remove_start_mark,
    write_copy_mark,
    write_forgotten_mark,
    write_replaced_mark,
)
from raftstore.storage.snapshot import SnapshotDirectory, SnapshotReader, SnapshotReceiver, SnapshotWriter
from raftstore.storage.values import (
    SNAPSHOT_CORRUPT,
    Entry,
    HardState,
    Limits,
    SnapshotInfo,
    StorageAlert,
    StoredState,
    without_remedy,
)
from raftstore.storage.wal import Wal
from raftstore.storage.wal_format import HEADER_BYTES, content_end, decode_segment_header, digest16
from raftstore.storage.wal_reading import (
    Owner,
    check_unfinished,
    corrupt,
    list_segments,
    list_unfinished,
    read_file,
    read_log,
)
from raftstore.system.disk import Disk, LockedHereError

DEFAULT_LIMITS = Limits()


class Store:
    """What one node has on disk. Create it with `Store.open`.

    One thread may use it, which is the one that writes the log. Other threads may call the methods about snapshots, and
    may read `latest_snapshot` and `failure`. Each writer, receiver and reader of a snapshot says which threads may use
    it.
    """

    def __init__(
        self, disk: Disk, directory: str, owner: Owner, limits: Limits, entropy: Callable[[int], bytes]
    ) -> None:
        self.directory = directory
        self._disk = disk
        self._owner = owner
        self._limits = limits
        self._entropy = entropy
        self.failure: StorageError | None = None  # Once set, the store does nothing more. Any thread may read it.
        self._wal_directory = f"{directory}/wal"
        self._wal: Wal | None = None
        self._hard_state = HardStateFile(disk, directory)
        self._snapshots = SnapshotDirectory(disk, f"{directory}/snapshots", owner.cluster, limits, self._guard)
        self._unlock: Callable[[], None] | None = None

    @classmethod
    def open(
        cls,
        disk: Disk,
        directory: str,
        *,
        cluster: str,
        node_id: str,
        strategy: str = identities.DEFAULT_STRATEGY,
        limits: Limits = DEFAULT_LIMITS,
        entropy: Callable[[int], bytes] = os.urandom,
        wall_ms: int = 0,
    ) -> tuple[Store, StoredState]:
        """Lock the data directory, initialize or recover it, and return the store and what it holds.

        Everything that is returned is durable. `entropy` returns random bytes, which distinguish data directories and
        log segments. `wall_ms` is the informational creation time of a new directory.

        Raises StorageError if the directory is in use, if it belongs to another node or strategy, or if the disk fails.
        Raises CorruptionError if a file is damaged or missing, and FormatError if another release wrote one.
        """
        store = cls(disk, directory, Owner(digest16(cluster), digest16(node_id)), limits, entropy)
        with ExitStack() as undo:
            undo.callback(store.abandon)
            with store._guard("opening the data directory"):
                # If the directory is new, it gets this number. It is never 0, which means "none" in a cluster map.
                store_id = int.from_bytes(entropy(8), "big") | 1
                recovered = store._open(identities.Identity(cluster, node_id, wall_ms, strategy, store_id))
            undo.pop_all()
        return store, recovered

    # --- opening -------------------------------------------------------------------------------------
    def _open(self, wanted: identities.Identity) -> StoredState:
        disk = self._disk
        directory = self.directory
        identities.check_format(disk, directory)  # before the lock, because taking it writes to the directory
        disk.makedirs(directory)
        try:
            self._unlock = disk.lock(f"{directory}/lock")
        except BlockingIOError as error:
            is_here = isinstance(error, LockedHereError)
            raise DirectoryInUseError(directory, str(error.strerror), is_this_process=is_here) from None
        identity = identities.read_identity(disk, directory)
        check_formats(disk, directory)
        if identity is None:
            identity = wanted
            self._set_up(identity)
        else:
            identities.check_identity(directory, identity, wanted)
        disk.sync_dir(directory)  # a killed process may have left directory entries that are not on disk yet
        for needed in (self._wal_directory, self._snapshots.directory):
            if not disk.exists(needed):
                raise corrupt(needed, 0, "this directory is missing")
        self._snapshots.tidy()
        last_values.remove_unfinished(disk, directory)
        events = self._hard_state.open()
        return self._recover(events, identity.store_id)

    def _set_up(self, identity: identities.Identity) -> None:
        """Initialize a new data directory. Clean up after an interrupted attempt first, and write the identity last."""
        disk = self._disk
        disk.makedirs(self._wal_directory)
        disk.makedirs(self._snapshots.directory)
        disk.sync_dir(self.directory)
        self._refuse_unless_untouched()
        for path in (*list_segments(disk, self._wal_directory), *list_unfinished(disk, self._wal_directory)):
            disk.unlink(path)
            disk.sync_dir(self._wal_directory)
        nothing = read_log(disk, self._wal_directory, self._owner)
        wal = Wal(disk, self._wal_directory, self._owner, self._limits, self._entropy, nothing)
        wal.begin_segment()
        wal.abandon()
        identities.write_identity(disk, self.directory, identity)

    def _refuse_unless_untouched(self) -> None:
        """Raise CorruptionError if the directory was in use, which means that its identity file was lost.

        A directory whose initialization was interrupted has no vote, no snapshot and no entries. Nothing relies on it.
        """
        paths = list_segments(self._disk, self._wal_directory)
        used = len(paths) > 1 or not all(_is_empty_segment(read_file(self._disk, path)) for path in paths)
        if used or self._snapshots.names() or self._disk.exists(f"{self.directory}/hard_state"):
            problem = "the file is missing, although the directory was in use"
            raise corrupt(f"{self.directory}/{identities.FILE_NAME}", 0, problem)
        for path in list_unfinished(self._disk, self._wal_directory):
            check_unfinished(self._disk, path)

    def _recover(self, events: list[StorageAlert], store_id: int) -> StoredState:
        snapshot, damage = self._choose_snapshot()
        keep_after = snapshot.index if snapshot else 0
        contents = read_log(self._disk, self._wal_directory, self._owner, keep_after=keep_after)
        if not contents.segments:
            raise corrupt(self._wal_directory, 0, "the log has no segment file")
        self._wal = Wal(self._disk, self._wal_directory, self._owner, self._limits, self._entropy, contents)
        events += self._wal.repair(contents)
        if damage is not None:
            events.append(self._replace_newest(snapshot, damage))
        self._snapshots.latest = snapshot
        state = self._check_hard_state(snapshot)
        entries = self._reconcile(snapshot, contents.entries)
        is_marked = read_start_mark(self._disk, self.directory) is not None
        return StoredState(state, snapshot, entries, events, store_id, is_marked)

    def _choose_snapshot(self) -> tuple[SnapshotInfo | None, CorruptionError | None]:
        """Return the newest snapshot. If it is damaged, return the one before it and the damage."""
        names = self._snapshots.names()
        if not names:
            return None, None
        try:
            return self._snapshots.check(*names[0]), None
        except CorruptionError as damage:
            if len(names) == 1:
                raise
            return self._snapshots.check(*names[1]), damage

    def _replace_newest(self, older: SnapshotInfo | None, damage: CorruptionError) -> StorageAlert:
        """Use the older snapshot and the log instead of the newest snapshot, which is damaged.

        They can replace it if the log reaches from the older snapshot to the last entry that the newest one covers, and
        has that entry with the same term. Two logs that have an entry of the same index and term are identical up to it
        (Raft paper, section 5.3). So the entries up to there are the committed ones, and applying them to the older
        snapshot gives the state that the newest one held. If they cannot replace it, this raises `damage`.
        """
        assert older is not None
        index, term = self._snapshots.names()[0]
        runs = self._log.runs
        if runs.base_index > older.index or runs.at(index) != term or runs.at(older.index) not in (older.term, None):
            raise damage
        self._snapshots.set_aside(index, term)
        found = without_remedy(damage)  # the node keeps running, so there is nothing to remedy
        detail = f"it was renamed to .bad, and the snapshot of entry {older.index} and the log replace it: {found}"
        return StorageAlert(SNAPSHOT_CORRUPT, self._snapshots.path_of(index, term), 0, detail)

    def _reconcile(self, snapshot: SnapshotInfo | None, entries: list[Entry]) -> list[Entry]:
        """Reconcile the log with the snapshot, and return the log's entries after the snapshot.

        They are inconsistent if the machine crashed after a received snapshot became durable, but before the log was
        updated. `install_snapshot` would have discarded the log then, so this does it now.
        """
        wal = self._log
        index, term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
        if wal.runs.base_index > index:
            missing = f"the log begins after entry {wal.runs.base_index}, but no snapshot reaches beyond entry {index}"
            raise corrupt(self._wal_directory, 0, missing)
        if index == 0 or wal.runs.holds(index, term):
            return entries
        wal.reset(index, term)
        return []

    def _check_hard_state(self, snapshot: SnapshotInfo | None) -> HardState | None:
        """Return the hard state, or None for a new node. Raise CorruptionError if it is older than the log.

        A crash cannot make it older, because a term is stored before the first entry of that term.

        It may be older than a received snapshot. The snapshot is written by another thread, and may become durable
        before the term that came with it. The node then adopts the snapshot's term without a vote. That is safe because
        a node votes only in a term that it has stored.
        """
        path = f"{self.directory}/hard_state"
        state = self._hard_state.current
        log_term = self._log.runs.last_term
        if state is None:
            if snapshot is not None or self._log.runs.last_index > 0:
                raise corrupt(path, 0, "the file is missing, but there is a log or a snapshot")
            return None
        if state.term < log_term:
            raise corrupt(path, 0, f"it has term {state.term}, but the log has entries of term {log_term}")
        if snapshot is not None and state.term < snapshot.term:
            state = HardState(snapshot.term, None)
            self._hard_state.store(state)
        return state

    # --- the log and the hard state: for the thread that writes the log ------------------------------
    def append(self, entries: Sequence[Entry]) -> None:
        """Add entries to the log. They are durable after `sync`.

        Raises ValueError if they do not follow the last entry, if one is too large, or if their term has not been
        stored.
        """
        with self._guard("appending to the log"):
            state = self._hard_state.current
            if entries and (state is None or entries[-1][2] > state.term):
                raise ValueError(f"an entry has term {entries[-1][2]}, but that term was not stored first")
            self._log.append(entries)

    def truncate_from(self, index: int) -> None:
        """Remove the entries from `index` on, because they conflict with the leader's. This is durable after `sync`."""
        with self._guard("truncating the log"):
            self._log.truncate_from(index)

    def set_hard_state(self, state: HardState) -> None:
        """Store the term and the vote. They are durable on return."""
        with self._guard("storing the hard state"):
            self._hard_state.store(state)

    def sync(self) -> None:
        """Make everything that was added to the log since the last call durable."""
        with self._guard("syncing the log"):
            self._log.sync()

    def mark(self) -> None:
        """Write a mark after the last entries to record that they are durable. Call this when the log is idle.

        With this mark a later start can distinguish damaged entries from a write that was never acknowledged.
        `wal_reading.py` explains how. The mark itself is not synced, so this costs little.
        """
        with self._guard("marking the log"):
            self._log.mark()

    def drop_through(self, index: int) -> None:
        """Delete the log segments that hold nothing beyond `index`.

        A durable snapshot must cover `index`. Pass the index of the snapshot **before** the newest one. Then the node
        can still start if the newest one gets damaged.
        """
        latest = self._snapshots.latest
        if latest is None or latest.index < index:
            raise ValueError(f"the log cannot forget entry {index}, because no durable snapshot covers it")
        with self._guard("dropping log segments"):
            self._log.drop_through(index)

    def install_snapshot(self, info: SnapshotInfo) -> None:
        """Continue the log after a snapshot that came from the leader. This is durable on return.

        The log keeps its entries if it has the last entry that the snapshot covers, with the same term. Otherwise they
        may contradict what the cluster has committed, and all of them are removed (Raft paper, section 7).
        """
        latest = self._snapshots.latest
        if latest is None or latest.index < info.index:
            raise ValueError(f"the snapshot of entry {info.index} is not durable yet")
        with self._guard("installing a snapshot"):
            self._log.sync()
            if not self._log.runs.holds(info.index, info.term):
                self._log.reset(info.index, info.term)

    # --- snapshots: also for threads other than the one that writes the log -----------------------------
    @property
    def latest_snapshot(self) -> SnapshotInfo | None:
        """The newest durable snapshot, or None. Any thread may read it."""
        return self._snapshots.latest

    def begin_snapshot(self, index: int, term: int) -> SnapshotWriter:
        """Start writing the snapshot that covers the log up to `index`. The hard state must have been stored."""
        self._check_ready()
        return SnapshotWriter(self._snapshots, index, term)

    def begin_receiving(self, announced: SnapshotInfo) -> SnapshotReceiver:
        """Start receiving a snapshot from another node, as described by `announced`.

        Raises ValueError if it is too large. The hard state must already be stored. Otherwise a crash could leave a
        snapshot without a hard state, and the node would refuse to start.
        """
        self._check_ready()
        return SnapshotReceiver(self._snapshots, announced)

    def snapshot_reader(self) -> SnapshotReader:
        """Return a reader of snapshots, for the use of one thread."""
        return SnapshotReader(self._snapshots)

    # --- the rest --------------------------------------------------------------------------------------
    def remove_start_mark(self) -> None:
        """Remove the marker of `raftstore init`, because this node belongs to a cluster now."""
        with self._guard("removing the marker of raftstore init"):
            remove_start_mark(self._disk, self.directory)

    def mark_replaced(self, text: str) -> None:
        """Prevent any node from starting on this directory, because its cluster has a successor, which `text` names."""
        with self._guard("recording that the cluster was replaced"):
            write_replaced_mark(self._disk, self.directory, text)

    def mark_copied(self, text: str) -> None:
        """Prevent any node from starting on this directory, because it seems to be a copy. `text` says why."""
        with self._guard("recording that this directory is a copy"):
            write_copy_mark(self._disk, self.directory, text)

    def mark_forgotten(self, text: str) -> None:
        """Prevent any node from starting on this directory, because its cluster would overwrite committed entries."""
        with self._guard("recording that the cluster has forgotten committed entries"):
            write_forgotten_mark(self._disk, self.directory, text)

    def keep_last_values(self, values: Sequence[last_values.KeptValue]) -> int:
        """Store these values in place of any earlier ones, and return how many of the first ones have fitted."""
        with self._guard("keeping the unsaved last values"):
            return last_values.write_last_values(self._disk, self.directory, values)

    def forget_last_values(self) -> None:
        """Delete the values that `keep_last_values` has stored."""
        with self._guard("deleting the last values of the previous stop"):
            last_values.remove_last_values(self._disk, self.directory)

    def free_bytes(self) -> int:
        """Return how many bytes are free on the disk of the data directory."""
        with self._guard("checking the free space"):
            return self._disk.free_bytes(self.directory)

    def free_inodes(self) -> int | None:
        """Return how many inodes are free on that disk, or None if it does not count them."""
        with self._guard("checking the free inodes"):
            return self._disk.free_inodes(self.directory)

    def close(self) -> None:
        """Make everything durable and release the directory. After a failure it only releases the directory."""
        try:
            if self.failure is None and self._wal is not None:
                with self._guard("closing"):
                    wal, self._wal = self._wal, None
                    wal.close()
        finally:
            self.abandon()

    def abandon(self) -> None:
        """Release the directory without writing anything."""
        with ExitStack() as closing:
            if self._unlock is not None:
                unlock, self._unlock = self._unlock, None
                closing.callback(unlock)
            closing.callback(self._hard_state.close)
            if self._wal is not None:
                wal, self._wal = self._wal, None
                closing.callback(wal.abandon)

    @property
    def _log(self) -> Wal:
        if self._wal is None:
            raise ValueError("the store is closed")
        return self._wal

    def _check_ready(self) -> None:
        self._check_failure()
        if self._hard_state.current is None:
            raise ValueError("store the hard state before the first snapshot")

    def _check_failure(self) -> None:
        if self.failure is not None:
            raise self.failure

    @contextmanager
    def _guard(self, doing: str) -> Iterator[None]:
        """Refuse everything after a failure, and record any OSError as the failure."""
        self._check_failure()
        try:
            yield
        except OSError as error:
            self.failure = StorageError(f"{self.directory}: {doing} failed: {with_remedy(error, self.directory)}")
            raise self.failure from error


def _is_empty_segment(data: bytes) -> bool:
    return decode_segment_header(data) is not None and content_end(data) <= HEADER_BYTES
