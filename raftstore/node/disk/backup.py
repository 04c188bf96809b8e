"""The state that a node exports as a backup.

A node applies only entries that it knows to be committed, and after a restart that excludes everything after its
snapshot. Without a majority it never learns more, although those entries may hold hours of acknowledged changes. In
that case the backup includes the whole log, as `recover` does. The entries are applied to a copy, which owns nothing.
"""

from collections.abc import Iterator

from raftstore.core.core import Core
from raftstore.node.disk.persistence import Persistence
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.raft.entries import check_entries
from raftstore.raft.journal import NO_OP
from raftstore.storage.snapshot_format import SnapshotHeader, encode_file
from raftstore.storage.wal_format import digest16
from raftstore.system.threads import in_thread


class Backup:
    """A node's state at one moment. Create it on the node's loop, and call `release` there afterwards."""

    def __init__(self, core: Core, persistence: Persistence, *, is_local: bool) -> None:
        raft = core.raft
        self._cluster = digest16(core.config.cluster)
        self._index, self._term, self._frozen = persistence.freeze()
        is_alone = is_local and not raft.has_quorum
        self._unapplied = raft.journal.entries_between(self._index, raft.journal.durable_index) if is_alone else []

    async def pieces(self) -> Iterator[bytes]:
        """Return the bytes of the file."""
        if not self._unapplied:
            return encode_file(SnapshotHeader(self._index, self._term, self._cluster), self._frozen.chunks())
        _, index, term = self._unapplied[-1]
        state = await in_thread("raftstore-backup", self._after_whole_log)
        return encode_file(SnapshotHeader(index, term, self._cluster), state.chunks())

    def _after_whole_log(self) -> FrozenState:
        check_entries("the log", self._unapplied)
        machine = restore(self._frozen.chunks())
        for command, index, term in self._unapplied:
            if command[:1] != NO_OP:
                machine.apply(index, term, command[1:])
        return FrozenState(machine)

    def release(self) -> None:
        """Free the frozen state once the pieces are no longer being read."""
        self._frozen.release()
