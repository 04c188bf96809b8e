"""Connects Raft, which sends and receives snapshots in pieces, with storage, which keeps them as files.

`SnapshotKeeper` implements the `SnapshotStore` that the Raft node expects (raftstore/raft/snapshots.py). It runs
on the node's event loop. Other threads check, sync and load a received snapshot, because that can take seconds.
"""

from collections.abc import Callable, Iterator

from raftstore.errors import FormatError, StorageError
from raftstore.members import ClusterMap
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import restore
from raftstore.ownership.sweep import DueIndex
from raftstore.storage.snapshot import SnapshotReceiver
from raftstore.storage.store import Store
from raftstore.storage.values import SnapshotInfo
from raftstore.storage.writer import BaseStorageWorker

Report = Callable[[str, str], None]


class SnapshotKeeper:
    """Provides this node's latest snapshot for Raft to send, and stores the one that this node receives."""

    def __init__(
        self,
        store: Store,
        worker: BaseStorageWorker,
        on_installed: Callable[[SnapshotInfo, StateMachine, DueIndex], None],
        report: Report,
        failed: Report,
    ) -> None:
        self._store = store
        self._worker = worker
        self._reader = store.snapshot_reader()
        self._on_installed = on_installed
        self._report = report
        self._failed = failed
        self._receiver: SnapshotReceiver | None = None
        self._is_closed = False

    def latest(self) -> SnapshotInfo | None:
        """Return the newest snapshot that is on disk, or None."""
        return self._store.latest_snapshot

    def read(self, snapshot: SnapshotInfo, offset: int, size: int) -> bytes:
        """Return a piece of a snapshot, or empty bytes if its file has been deleted in the meantime."""
        return self._reader.read(snapshot, offset, size)

    def receive(self, snapshot: SnapshotInfo, offset: int, data: bytes) -> int:
        """Accept a piece of an incoming snapshot. Returns how many bytes have been accepted so far.

        That number only tells the leader what to send next. It promises nothing about the disk.
        """
        receiver = self._receiver
        if receiver is not None and (receiver.problem is not None or receiver.announced != snapshot):
            if receiver.is_storing:
                return 0  # Jobs could pile up if the disk hangs, so the leader must send the piece again.
            self._report_problem(receiver)
            if receiver.stored_bytes:
                self._worker.abort_receiving(receiver)
            receiver = self._receiver = None
        if receiver is None:
            try:
                receiver = self._receiver = self._store.begin_receiving(snapshot)
            except ValueError as problem:
                self._report("SNAPSHOT_REFUSED", str(problem))
                return 0
        taken = receiver.take(offset, data)
        if receiver.wants_storing and taken < snapshot.size_bytes:
            self._worker.store_received(receiver)
        return taken

    def install(self, snapshot: SnapshotInfo, done: Callable[[ClusterMap | None], None]) -> None:
        """Check the received snapshot, make it durable, and continue from its state. `done` gets its cluster map."""
        receiver, self._receiver = self._receiver, None
        assert receiver is not None  # `receive` has already returned the full size.
        loaded: list[tuple[StateMachine, DueIndex]] = []

        def finished(info: SnapshotInfo | Exception | None) -> None:
            if isinstance(info, FormatError):
                self._failed(
                    "SNAPSHOT_UNREADABLE",
                    f"the snapshot of entry {snapshot.index} from the leader has format version {info.version}, which "
                    "this release cannot read; run the same release on all nodes",
                )
                return
            if isinstance(info, ValueError):  # The checksum is right, so this is a bug.
                self._failed(
                    "SNAPSHOT_UNREADABLE",
                    f"the snapshot of entry {snapshot.index} from the leader is complete, but this node cannot read it "
                    f"({info}); run the same release on all nodes",
                )
                return
            if isinstance(info, SnapshotInfo):
                self._worker.submit(lambda store: store.install_snapshot(info))
                self._on_installed(info, *loaded[0])
            else:
                self._report_problem(receiver)
            done(loaded[0][0].cluster_map if isinstance(info, SnapshotInfo) else None)

        self._worker.finish_receiving(receiver, finished, lambda chunks: loaded.append(self._load(snapshot, chunks)))

    def _load(self, snapshot: SnapshotInfo, chunks: Iterator[bytes]) -> tuple[StateMachine, DueIndex]:
        """Restore the state on another thread. Raises ValueError if the node could not continue from it."""
        machine = restore(self._until_closed(chunks))
        if machine.index > snapshot.index:
            raise ValueError(
                f"it holds the state after entry {machine.index}, which is later than the snapshot's index"
            )
        if machine.cluster_map is None:
            raise ValueError("it holds no cluster map")
        return machine, DueIndex(machine)

    def _until_closed(self, chunks: Iterator[bytes]) -> Iterator[bytes]:
        for chunk in chunks:
            if self._is_closed:
                raise StorageError("the node is stopping, so it does not load the snapshot")
            yield chunk

    def _report_problem(self, receiver: SnapshotReceiver) -> None:
        if receiver.problem is not None:
            self._report("SNAPSHOT_NOT_RECEIVED", str(receiver.problem))

    def stop_loading(self) -> None:
        """Abort a load in progress, because the node is stopping."""
        self._is_closed = True

    def close(self) -> None:
        """Close the files, and remove an incomplete snapshot. This blocks, and the worker must have exited first."""
        if self._receiver is not None:
            self._receiver.abort()
        self._reader.close()
