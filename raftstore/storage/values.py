"""The types shared by this package: what is stored, what was found at startup, and which limits apply.

Nothing here knows about files or their formats.
"""

from dataclasses import dataclass, field
from typing import NamedTuple

from raftstore.protocol.codec import FRAME_BYTES_MAX

Entry = tuple[bytes, int, int]
"""One entry of the log: its payload, its index and its term. `raftstore.raft` keeps entries in this form."""

# The kinds of StorageAlert. `event_kinds.py` tells the operator what each one means.
PARTIAL_WRITE = "PARTIAL_WRITE"  # a write was interrupted before it was acknowledged, and has been undone
SNAPSHOT_CORRUPT = "SNAPSHOT_CORRUPT"  # the newest snapshot is damaged; the older one and the log have replaced it

REMEDY = (
    "move the data directory away and start the node again; with strategy shared it gets its data from the other nodes "
    "and votes again once it has caught up; with strategy sticky its sessions are lost, so read "
    '"Troubleshooting" in the manual first'
)


def without_remedy(damage: Exception) -> str:
    """Return the message of an error without REMEDY, for a caller that has other advice."""
    return str(damage).removesuffix(f"; {REMEDY}")


class HardState(NamedTuple):
    """What a node must never forget: the latest term it has seen, and whom it voted for in that term."""

    term: int
    voted_for: str | None


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """Describes a complete snapshot file.

    `index` and `term` are those of the last log entry that the snapshot covers. `sha256` is taken over the whole file.
    `path` is where this node keeps the file, or empty if only another node has it.
    """

    index: int
    term: int
    size_bytes: int
    sha256: bytes
    path: str = field(default="", compare=False)


class StorageAlert(NamedTuple):
    """A disk problem that the operator must know about, although the node keeps running.

    `kind` is one of the constants above. Programs may match on it, so it never changes.
    """

    kind: str
    file: str
    offset: int
    detail: str


@dataclass(frozen=True, slots=True)
class StoredState:
    """What a data directory contained when the node started.

    `hard_state` is None if the node has never made a promise from this directory. `entries` have no gaps. They start
    right after the snapshot, or with index 1 if there is none. See `Identity` for `store_id`. `has_start_mark` says
    whether the marker of `raftstore init` is in the directory.
    """

    hard_state: HardState | None
    snapshot: SnapshotInfo | None
    entries: list[Entry]
    events: list[StorageAlert]
    store_id: int
    has_start_mark: bool = False


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of what is stored, in bytes.

    - `segment_bytes` is the size of one log segment. An entry that does not fit gets a larger file.
    - `record_bytes_max` is the largest entry. It equals the largest message between nodes, not the limit in
      cluster.conf. An entry that is already part of the log must be stored, even if cluster.conf has a smaller limit
      now.
    - `group_bytes_max` is the most that is written before a sync.
    - `snapshot_chunk_bytes_max` is the largest chunk of a snapshot.
    - `snapshot_bytes_max` is the largest snapshot that this node accepts from another one.
    - `snapshot_unsynced_bytes_max` is how much of a new snapshot may be unsynced. One sync of everything at the end
      would delay the log's syncs. Up to twice as much of a received snapshot is buffered in memory.
    """

    segment_bytes: int = 64 * 1024 * 1024
    record_bytes_max: int = FRAME_BYTES_MAX
    group_bytes_max: int = 8 * 1024 * 1024
    snapshot_chunk_bytes_max: int = 4 * 1024 * 1024
    snapshot_bytes_max: int = 64 * 1024 * 1024 * 1024
    snapshot_unsynced_bytes_max: int = 8 * 1024 * 1024  # in one fsync; twice as much of a received one in memory
