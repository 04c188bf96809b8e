"""Saves the state of a cluster to a file, and loads a state from such a file or from a data directory."""

import os
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import IO, TYPE_CHECKING, NamedTuple

from raftstore.audit.trail import AuditTrail
from raftstore.config import NodeConfig
from raftstore.config.reserves import reserves_of
from raftstore.errors import CorruptionError, FormatError
from raftstore.manage.backup.files import BackupFile, MemoryFile, name_of, open_backup, reporting_damage
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import DamagedBackupError, ProcedureError
from raftstore.manage.progress import Progress, silent
from raftstore.members import LEVEL_MAX, ClusterMap
from raftstore.ownership import StateMachine
from raftstore.ownership.snapshot import restore
from raftstore.protocol.formats import check_level
from raftstore.raft.entries import check_entries
from raftstore.raft.journal import NO_OP
from raftstore.storage import identity as identities
from raftstore.storage.converted import read_conversion
from raftstore.storage.inspect import read_copy
from raftstore.storage.owned_disk import OwnedDisk
from raftstore.storage.snapshot_format import check_file, check_format, read_chunks
from raftstore.storage.store import Store
from raftstore.storage.values import Entry, Limits, without_remedy
from raftstore.storage.wal_format import digest16
from raftstore.system.atomic_files import private_file
from raftstore.system.disk import Disk, OsDisk, OsFile, ReadOnlyFile
from raftstore.system.free_space import why_no_room

if TYPE_CHECKING:
    from raftstore.client import Client

DISK = OsDisk()
DATA_DISK = OwnedDisk()  # for the directories of nodes
CHUNK_BYTES_MAX = Limits().snapshot_chunk_bytes_max


class SavedState(NamedTuple):
    """The state of a cluster after one entry of its log."""

    end: tuple[int, int]
    """The index and the term of that entry."""
    cluster: bytes
    """The digest of the cluster's name."""
    machine: StateMachine
    """The ownership machine, which has the sessions."""
    cluster_map: ClusterMap
    """The members and the shared settings."""


class UnreadBackup(NamedTuple):
    """A backup file whose checksums are correct, but whose content only another release can read."""

    end: tuple[int, int]
    """The index and the term of the last entry that it covers."""
    cluster: bytes
    """The digest of the cluster's name."""
    reason: FormatError


async def save_backup(cluster: Cluster, file: Path, *, local: bool = False) -> SavedState:
    """Save all sessions, nodes and settings to a new file that only this user can read, and return what it holds.

    The read is linearizable, so it needs a majority. With `local`, the node saves its own copy, which may be stale. If
    there is no majority, the node with the newest log is used. The file gets its name only when it is verified, so an
    error leaves none. The exception is FormatError: the node runs another release, which can use the file.
    """
    saved = await download_backup(cluster, file, local=local)
    if isinstance(saved, UnreadBackup):
        raise saved.reason
    return saved


async def download_backup(
    cluster: Cluster, file: Path, *, local: bool = False, progress: Progress = silent
) -> SavedState | UnreadBackup:
    """Like `save_backup`, but succeed if the file is intact and only its content belongs to another release.

    FormatError then means that even the framing is unknown, so nothing proves that the download is complete.
    """
    reserves = reserves_of(cluster.config)
    with private_file(file) as output, closing(OsFile(os.dup(output.fileno()))) as written:
        async with cluster.connect() as client:
            async for piece in _pieces(client, local, progress):
                if problem := why_no_room(file.parent, len(piece), reserves):
                    raise ProcedureError(f"{problem}. Save the backup on another disk, or send it to a pipe.")
                output.write(piece)
            output.flush()
            saved = await _check_download(client, written, str(file), local=local)
    if isinstance(saved, FormatError):
        raise saved
    return saved


async def stream_backup(
    cluster: Cluster, stream: IO[bytes], source: str, *, local: bool = False, progress: Progress = silent
) -> SavedState | UnreadBackup:
    """Like `download_backup`, but write to a stream, which messages call `source`.

    The backup is verified first, because nothing can be taken back from a pipe.
    """
    copy = MemoryFile(source)
    async with cluster.connect() as client:
        async for piece in _pieces(client, local, progress):
            copy.append(piece)
        saved = await _check_download(client, copy, source, local=local)
    copy.copy_to(stream)
    if isinstance(saved, FormatError):
        raise saved
    return saved


async def _pieces(client: Client, local: bool, progress: Progress) -> AsyncIterator[bytes]:
    if local:
        status = await client.status()
        progress(f"This saves the copy of {status['node']}, which may be stale.")
    async for piece in client.snapshot(consistency="local" if local else "linearizable"):
        yield piece


async def _check_download(
    client: Client, file: ReadOnlyFile, source: str, *, local: bool
) -> SavedState | UnreadBackup | FormatError:
    """Verify the frame, and then the content if this release can read it.

    The error for unknown framing is returned rather than raised, because such a download is kept.
    """
    try:
        with reporting_damage():
            header, _ = check_file(file, source, CHUNK_BYTES_MAX)
    except FormatError as unknown_frame:
        return unknown_frame
    try:
        try:
            with reporting_damage():
                return _load(file, source)
        except DamagedBackupError:
            # The node sent exactly these bytes, so only a later protocol level excuses content that looks invalid. A
            # local backup includes entries that the node has not applied, so it can have any level that the node
            # supports.
            status = await client.status()
            level = status["level_max"] if local else status["level"]
            check_level(source, level, LEVEL_MAX)
            raise
    except FormatError as other_release:
        return UnreadBackup((header.index, header.term), header.cluster, other_release)


def load_backup(file: BackupFile, disk: Disk = DISK) -> SavedState:
    """Verify a backup, and load the state in it. This needs no node.

    `file` is a path or an open binary file, and may be compressed with gzip. Raises DamagedBackupError if it is damaged
    or is another kind of file, and FormatError if another release wrote it.
    """
    with open_backup(file, disk) as opened:
        return _load(opened, name_of(file))


def _load(file: ReadOnlyFile, source: str) -> SavedState:
    check_format(file, source)
    header, _ = check_file(file, source, CHUNK_BYTES_MAX)
    machine = restore(data for _, data in read_chunks(file, source, CHUNK_BYTES_MAX))
    return _checked_state(source, (header.index, header.term), header.cluster, machine)


def _checked_state(source: str, end: tuple[int, int], cluster: bytes, machine: StateMachine) -> SavedState:
    if machine.cluster_map is None:
        raise ProcedureError(f"{source} holds no cluster, because the cluster was not bootstrapped.")
    check_level(source, machine.cluster_map.level, LEVEL_MAX)
    return SavedState(end, cluster, machine, machine.cluster_map)


@contextmanager
def stopped_node(directory: Path, disk: Disk = DATA_DISK, trail: AuditTrail | None = None) -> Iterator[SavedState]:
    """Load a stopped node's latest snapshot and all later entries, and keep the node from starting meanwhile.

    It is unknown which of the last entries were committed. All are applied, because any of them may have been
    acknowledged. The audit files may lack their events. Closing `trail` adds them.
    """
    identity = identities.read_identity(disk, str(directory))
    if identity is None:
        previous = max(directory.parent.glob(f"{directory.name}.before-*"), default=None)
        hint = (
            f" If `recover` was interrupted, the data is in {previous}. Rename that to {directory}." if previous else ""
        )
        raise ProcedureError(f"{directory} is not the data directory of a node.{hint}")
    cluster, node_id, _, strategy, _ = identity
    store, found = Store.open(disk, str(directory), cluster=cluster, node_id=node_id, strategy=strategy)
    try:
        check_entries(f"{directory}/wal", found.entries)
        info = found.snapshot
        machine = StateMachine() if info is None else restore(store.snapshot_reader().chunks(info))
        base = (0, 0) if info is None else (info.index, info.term)
        if trail is not None:
            trail.open(start_writer=False, is_converted=read_conversion(disk, str(directory)) is not None)
        end = _apply_all(machine, found.entries, trail) or base
        yield _checked_state(str(directory), end, digest16(cluster), machine)
    finally:
        store.abandon()


def nodes_with_data(cluster: Cluster) -> list[NodeConfig]:
    """Return the cluster's `nodes` whose data directories are on this machine."""
    return [node for node in cluster.nodes if (node.data_dir / identities.FILE_NAME).exists()]


def own_copy(cluster: Cluster) -> tuple[NodeConfig, SavedState]:
    """Load the newest state that any node has on this machine's disk, running or not. Nothing is changed.

    The whole log is applied, as in `stopped_node`. The node itself may know less, because after a restart it applies
    its log only once it has a majority.
    """
    copies = [(node, _read_directory(cluster.config.cluster, node)) for node in nodes_with_data(cluster)]
    if not copies:
        places = ", ".join(str(node.data_dir) for node in cluster.nodes)
        raise ProcedureError(f"no node has its data in {places}. Run this on the machine of a surviving node.")
    return max(copies, key=lambda copy: copy[1].end[::-1])  # by the term first, as Raft compares logs


def _read_directory(cluster_name: str, node: NodeConfig) -> SavedState:
    directory = str(node.data_dir)
    identity = identities.read_identity(DISK, directory)
    assert identity is not None
    identities.check_identity(directory, identity, identity._replace(cluster=cluster_name, node_id=node.id))
    try:
        copy = read_copy(DISK, directory)
    except CorruptionError as damage:  # The usual remedy would discard what may be the last copy.
        raise ProcedureError(f"{without_remedy(damage)}. Use another node's copy.") from None
    check_entries(f"{directory}/wal", copy.entries)
    machine = restore(copy.chunks) if copy.chunks else StateMachine()
    end = _apply_all(machine, copy.entries) or copy.base
    return _checked_state(directory, end, digest16(cluster_name), machine)


def _apply_all(machine: StateMachine, entries: list[Entry], trail: AuditTrail | None = None) -> tuple[int, int] | None:
    """Apply the entries, and return the index and the term of the last one, or None if there is none."""
    for command, index, term in entries:
        if command[:1] != NO_OP:
            first_event = machine.event_seq + 1
            applied = machine.apply(index, term, command[1:])
            if trail is not None:
                trail.append(index, first_event, applied.events, applied.head)
    return entries[-1][1:] if entries else None
