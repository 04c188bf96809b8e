"""A clock and a disk for the in-memory Raft cluster. The test decides what is durable, and a crash loses the rest."""

import hashlib
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import msgpack

from raftstore.members import ClusterMap, read_map
from raftstore.raft.journal import DiskState, Entry
from raftstore.storage.values import SnapshotInfo

MS = 1_000_000


class VirtualClock:
    """The local time of one node. The test advances it, and each node has its own offset."""

    def __init__(self, offset_ns: int = 0) -> None:
        self.ns = 1_000_000_000
        self.offset_ns = offset_ns

    def now_ns(self) -> int:
        return self.ns + self.offset_ns

    def wall_ms(self) -> int:
        return self.ns // MS


class MemoryStorage:
    """A log storage and snapshot store whose jobs become durable only when the test calls `sync`."""

    def __init__(self, store_id: int = 1, cluster_map: ClusterMap | None = None) -> None:
        self.store_id, self.cluster_map = store_id, cluster_map  # the map as of the snapshot
        self.term, self.voted_for = 0, None
        self.log: list[Entry] = []
        self.disk = DiskState.FINE
        self.snapshot: SnapshotInfo | None = None
        self.snapshot_bytes = b""
        self.kept: dict[bytes, bytes] = {}  # The snapshots that can still be read, by checksum.
        self.fail_installs = 0
        self._reset_volatile()

    def _reset_volatile(self) -> None:
        self.jobs: deque[tuple[int, Callable[[], None]]] = deque()
        self.callbacks: list[Callable[[], None]] = []
        self.last_job = 0
        self.incoming: SnapshotInfo | None = None
        self.received = b""

    def _submit(self, work: Callable[[], None]) -> int:
        self.last_job += 1
        self.jobs.append((self.last_job, work))
        return self.last_job

    # --- LogStorage
    def append(self, entries: Sequence[Entry]) -> int:
        return self._submit(lambda: self._append(list(entries)))

    def _append(self, entries: list[Entry]) -> None:
        base = self.snapshot.index if self.snapshot else 0
        for entry in entries:
            if entry[1] <= base:
                continue
            last = self.log[-1][1] if self.log else base
            assert entry[1] == last + 1, f"the log on disk ends at {last}, entry {entry[1]} came"
            self.log.append(entry)

    def truncate_from(self, index: int) -> int:
        def work() -> None:
            self.log = [e for e in self.log if e[1] < index]

        return self._submit(work)

    def set_hard_state(self, term: int, voted_for: str | None) -> int:
        def work() -> None:
            self.term, self.voted_for = term, voted_for

        return self._submit(work)

    # --- SnapshotStore
    def latest(self) -> SnapshotInfo | None:
        return self.snapshot

    def read(self, snapshot: SnapshotInfo, offset: int, size: int) -> bytes:
        return self.kept.get(snapshot.sha256, b"")[offset : offset + size]

    def receive(self, snapshot: SnapshotInfo, offset: int, data: bytes) -> int:
        if self.incoming != snapshot:
            self.incoming, self.received = snapshot, b""
        if offset <= len(self.received):
            self.received = self.received[:offset] + data + self.received[offset + len(data) :]
        return len(self.received)

    def install(self, snapshot: SnapshotInfo, done: Callable[[ClusterMap | None], None]) -> None:
        data = self.received
        self.incoming, self.received = None, b""
        good = hashlib.sha256(data).digest() == snapshot.sha256 and not self.fail_installs
        self.fail_installs = max(0, self.fail_installs - 1)

        def work() -> None:
            if good:
                self._set_snapshot(snapshot, data)
            self.callbacks.append(lambda: done(self.cluster_map if good else None))

        self._submit(work)

    def save(self, index: int, term: int, state: list[Any], cluster_map: ClusterMap, done: Callable[[], None]) -> None:
        """Write a snapshot of the node itself."""
        data = msgpack.packb([cluster_map, state])
        snapshot = SnapshotInfo(index, term, len(data), hashlib.sha256(data).digest())

        def work() -> None:
            if self.snapshot is None or self.snapshot.index < index:
                self._set_snapshot(snapshot, data)
                self.callbacks.append(done)

        self._submit(work)

    def _set_snapshot(self, snapshot: SnapshotInfo, data: bytes) -> None:
        held = {e[1]: e[2] for e in self.log}
        old = self.snapshot
        last = self.log[-1][1] if self.log else 0
        if held.get(snapshot.index) == snapshot.term:
            self.log = [e for e in self.log if e[1] > snapshot.index]
        elif last <= snapshot.index or snapshot.index in held:
            self.log = []
        self.snapshot, self.snapshot_bytes = snapshot, data
        self.cluster_map = read_map(msgpack.unpackb(data)[0])
        self.kept = {snapshot.sha256: data} | ({old.sha256: self.kept.get(old.sha256, b"")} if old else {})

    # --- the disk
    def sync(self, count: int | None = None) -> int:
        """Make the next `count` jobs durable, or all of them. Returns the number of the last one."""
        job = 0
        while self.jobs and (count is None or count > 0):
            job, work = self.jobs.popleft()
            work()
            count = None if count is None else count - 1
        return job

    def crash(self) -> None:
        """Lose power, and with it everything that was not durable."""
        self._reset_volatile()

    def state(self) -> list[Any]:
        return list(msgpack.unpackb(self.snapshot_bytes)[1]) if self.snapshot else []
