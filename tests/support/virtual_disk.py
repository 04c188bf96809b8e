"""The storage of one node in the virtual cluster. After a crash only the durable parts of it are left.

It holds a log, a hard state and a snapshot, and replaces `raftstore.storage` and the node's own code for
snapshots (`SnapshotStore`). Jobs become durable in order, about `sync_ms` after the last one.
"""

import hashlib
import itertools
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import msgpack

from raftstore.core.core import Core
from raftstore.members import ClusterMap
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.raft.journal import DiskState, Entry, HardenedJournal
from raftstore.storage.values import HardState, SnapshotInfo

if TYPE_CHECKING:
    from tests.support.virtual_cluster import VirtualNode

MS = 1_000_000
Done = Callable[[ClusterMap | None], None]


STORES = itertools.count(1)  # Every data directory has a unique number.


class VirtualDisk:
    """The `LogStorage` and the `SnapshotStore` of one node."""

    def __init__(self) -> None:
        self.durable_log: list[Entry] = []
        self.disk = DiskState.FINE
        self.durable_state: tuple[int, str | None] = (0, None)
        self.store_id = next(STORES)
        self.snapshot: SnapshotInfo | None = None
        self._files: dict[bytes, bytes] = {}  # The bytes of the newest snapshot, by checksum.
        self._jobs: list[Callable[[], None]] = []
        self._submitted = 0
        self._node: VirtualNode | None = None
        self._syncing = False
        self._incoming: SnapshotInfo | None = None
        self._received = b""
        self.writing = False
        self.stalled_until = 0  # No write that starts before this time completes before it.

    # --- lifecycle
    def open(self, node: VirtualNode) -> HardenedJournal:
        self._node = node
        self._submitted = 0
        return HardenedJournal(
            self,
            base=self.snapshot,
            entries=list(self.durable_log),
            state=HardState(*self.durable_state),
            base_map=self.machine().cluster_map,
        )

    def machine(self) -> StateMachine:
        """The machine as the snapshot describes it."""
        return StateMachine() if self.snapshot is None else restore(msgpack.unpackb(self._files[self.snapshot.sha256]))

    def crash(self) -> None:
        self._jobs.clear()
        self._node = None
        self._syncing = False
        self._incoming, self._received, self.writing = None, b"", False

    def wipe(self) -> None:
        """Lose the directory. The node then remembers nothing and cannot vote until it has caught up."""
        self.durable_log.clear()
        self.durable_state = (0, None)
        self.store_id = next(STORES)
        self.snapshot = None
        self._files.clear()

    # --- LogStorage
    def append(self, entries: Sequence[Entry]) -> int:
        return self._put(lambda: self.durable_log.extend(entries))

    def truncate_from(self, index: int) -> int:
        def cut() -> None:
            self.durable_log = [entry for entry in self.durable_log if entry[1] < index]

        return self._put(cut)

    def set_hard_state(self, term: int, voted_for: str | None) -> int:
        def store() -> None:
            self.durable_state = (term, voted_for)

        return self._put(store)

    def _put(self, job: Callable[[], None]) -> int:
        self._jobs.append(job)
        self._submitted += 1
        if not self._syncing:
            self._sync()
        return self._submitted

    def _sync(self) -> None:
        node = self._node
        assert node is not None
        self._syncing = True
        group, number = list(self._jobs), self._submitted
        self._later(self._synced, node, node.core, group, number)

    def _later(self, callback: Callable[..., None], *args: object) -> None:
        node = self._node
        assert node is not None
        delay = int(node.sync_ms * node.world.rng.uniform(0.5, 2) * MS)
        node.world.at(max(node.world.now, self.stalled_until) + delay, node, callback, *args)

    def _synced(self, node: VirtualNode, core: Core | None, group: list[Callable[[], None]], number: int) -> None:
        if self._node is not node or not self._syncing or (core is not None and node.core is not core):
            return  # The node has crashed meanwhile.
        for job in group:
            job()
        del self._jobs[: len(group)]
        self._syncing = False
        if self._jobs:
            self._sync()
        if node.core is not None:
            node.core.on_durable(number)

    # --- snapshots of our own
    def write_snapshot(self, keep_entries: int) -> None:
        """Snapshot the applied state. Once that is durable, truncate the log but keep `keep_entries` entries."""
        assert self._node is not None
        core = self._node.cor
        if self.writing or core.raft.is_installing or core.raft.last_applied <= core.journal.base_index:
            return
        self.writing = True
        index = core.raft.last_applied
        term = core.journal.term_at(index)
        assert term is not None
        data = msgpack.packb(list(FrozenState(core.replica.machine).chunks()))
        snapshot = SnapshotInfo(index, term, len(data), hashlib.sha256(data).digest())
        self._later(self._written, snapshot, data, keep_entries)

    def _written(self, snapshot: SnapshotInfo, data: bytes, keep_entries: int) -> None:
        self.writing = False
        assert self._node is not None
        core = self._node.cor
        if self.snapshot is not None and snapshot.index <= self.snapshot.index:
            return  # A newer snapshot came from the leader meanwhile.
        self._put(lambda: self._adopt(snapshot, data))
        self._files[snapshot.sha256] = data
        self._pending_compact(core, snapshot, keep_entries)

    def _pending_compact(self, core: Core, snapshot: SnapshotInfo, keep_entries: int) -> None:
        def compact() -> None:
            if core.stopped is None and self.snapshot == snapshot:
                keep_from = min(snapshot.index, core.raft.last_applied) - keep_entries
                if keep_from > core.journal.base_index:
                    core.raft.compact(keep_from)

        self._put(compact)

    def _adopt(self, snapshot: SnapshotInfo, data: bytes) -> None:
        """Use a snapshot that is durable now. Entries after it are kept if the log holds its last entry."""
        if self.snapshot is not None and self.snapshot.index >= snapshot.index:
            return
        same = any(index == snapshot.index and term == snapshot.term for _, index, term in self.durable_log)
        self.durable_log = [entry for entry in self.durable_log if entry[1] > snapshot.index] if same else []
        self.snapshot = snapshot
        self._files = {snapshot.sha256: data}

    # --- SnapshotStore
    def latest(self) -> SnapshotInfo | None:
        return self.snapshot

    def read(self, snapshot: SnapshotInfo, offset: int, size: int) -> bytes:
        return self._files.get(snapshot.sha256, b"")[offset : offset + size]

    def receive(self, snapshot: SnapshotInfo, offset: int, data: bytes) -> int:
        if self._incoming != snapshot:
            self._incoming, self._received = snapshot, b""
        if offset == len(self._received):
            self._received += data
        return len(self._received)

    def install(self, snapshot: SnapshotInfo, done: Done) -> None:
        data, self._incoming, self._received = self._received, None, b""
        self._later(self._install, snapshot, data, done)

    def _install(self, snapshot: SnapshotInfo, data: bytes, done: Done) -> None:
        assert self._node is not None
        if hashlib.sha256(data).digest() != snapshot.sha256:
            done(None)
            return
        core = self._node.cor
        if core.stopped is not None:
            return
        machine = restore(msgpack.unpackb(data))
        self._put(lambda: self._adopt(snapshot, data))
        core.replica.install(machine)
        self._node.world.snapshots_installed += 1
        done(machine.cluster_map)
        core.ask_step()
