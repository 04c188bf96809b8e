"""Reads a data directory in data format 1, without changing it.

The log files and the snapshot framing are unchanged since then, so the current readers handle them.
"""

import json
import struct
from collections.abc import Iterator
from contextlib import closing
from typing import NamedTuple
from zlib import crc32

import msgpack

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.errors import CorruptionError, StorageError
from raftstore.manage.upgrade.log_ends import LogEnd
from raftstore.storage.snapshot_format import check_file, parse_name, read_chunks, snapshot_name
from raftstore.storage.values import Entry, Limits, without_remedy
from raftstore.storage.wal_format import digest16
from raftstore.storage.wal_reading import Owner, read_file, read_log
from raftstore.system.disk import Disk

CHUNK_BYTES_MAX = Limits().snapshot_chunk_bytes_max
_COPY_BYTES = 4096  # The file hard_state holds two copies.
_COPY_HEAD = struct.Struct("<8sIQI")  # magic, checksum, number, length of the body
_COVERED_FROM = 12  # The checksum covers the bytes from here on.


class OldDirectory(NamedTuple):
    """What a stopped node of data format 1 has on its disk."""

    node: NodeConfig
    snapshot: str | None  # the path of the newest one
    entries: list[Entry]  # all entries after that snapshot
    last: tuple[int, int]  # the term and the index of the last entry
    is_voter: bool  # A node that had lost its disk did not vote until it had caught up.

    @property
    def log_end(self) -> LogEnd:
        return LogEnd(self.node.id, self.last if self.is_voter else None)

    def snapshot_chunks(self, disk: Disk) -> Iterator[bytes]:
        if self.snapshot is not None:
            with closing(disk.open(self.snapshot, read_only=True)) as file:
                for _, data in read_chunks(file, self.snapshot, CHUNK_BYTES_MAX):
                    yield data


def check_identity(disk: Disk, config: ClusterConfig, node: NodeConfig) -> None:
    """Raise StorageError unless the directory belongs to this node. The caller has checked its format."""
    fields = json.loads(read_file(disk, f"{node.data_dir}/identity").partition(b"\n")[2])
    cluster = fields["cluster"]
    node_id = fields["node_id"]
    strategy = fields.get("strategy", "shared")
    if (cluster, node_id, strategy) != (config.cluster, node.id, config.strategy):
        raise StorageError(
            f"{node.data_dir}: this directory belongs to node {node_id!r} of cluster {cluster!r} with strategy "
            f"{strategy!r}, and {config.source} says something else; use the file that the node ran with"
        )


def read_old_directory(disk: Disk, config: ClusterConfig, node: NodeConfig) -> OldDirectory:
    """Read and check the directory. Raises CorruptionError if it is damaged."""
    try:
        return _read(disk, config, node)
    except (CorruptionError, FileNotFoundError) as damage:
        advice = "nothing was changed; start the node with the old release, which repairs what it can"
        if not config.is_sticky:
            advice += f", or leave its data out with --log-end {node.id}:none"
        raise CorruptionError(f"{without_remedy(damage)}; {advice}") from None


def _read(disk: Disk, config: ClusterConfig, node: NodeConfig) -> OldDirectory:
    directory = node.data_dir
    index, term = max(filter(None, map(parse_name, disk.listdir(f"{directory}/snapshots"))), default=(0, 0))
    snapshot = f"{directory}/snapshots/{snapshot_name(index, term)}" if index else None
    owner = Owner(digest16(config.cluster), digest16(node.id))
    if snapshot is not None:
        with closing(disk.open(snapshot, read_only=True)) as file:
            header, _ = check_file(file, snapshot, CHUNK_BYTES_MAX)
        if (header.index, header.term, header.cluster) != (index, term, owner.cluster):
            raise CorruptionError(f"{snapshot}: the header names another entry or another cluster")
    log = read_log(disk, f"{directory}/wal", owner, keep_after=index)
    if not log.segments or log.runs.base_index > index:
        raise CorruptionError(f"{directory}/wal: the log lacks the entries after entry {index}")
    # A log that does not lead up to the snapshot is left over from before the node received that snapshot.
    entries = log.entries if index == 0 or log.runs.holds(index, term) else []
    if entries:
        _, index, term = entries[-1]
    is_voter = config.is_sticky or _is_voter(disk, f"{directory}/hard_state")
    return OldDirectory(node, snapshot, entries, (term, index), is_voter)


def _is_voter(disk: Disk, path: str) -> bool:
    """Read the flag that data format 1 kept with the term and vote. The first copy is never older than the second."""
    if not disk.exists(path):
        return False
    data = read_file(disk, path).ljust(2 * _COPY_BYTES, b"\0")
    for offset in (0, _COPY_BYTES):
        _, checksum, _, length = _COPY_HEAD.unpack_from(data, offset)
        end = offset + _COPY_HEAD.size + length
        if length and checksum == crc32(data[offset + _COVERED_FROM : end]):
            _term, _voted_for, is_voter, _spare = msgpack.unpackb(data[offset + _COPY_HEAD.size : end])
            return bool(is_voter)
    raise CorruptionError(f"{path}: both copies of term and vote are damaged")
