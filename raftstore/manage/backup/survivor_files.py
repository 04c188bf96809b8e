"""Accounts for each file of a survivor's data directory, which `recover` replaces. A file is carried over or named.

Nothing else needs such a list. `snapshot restore` refuses a directory that has any file, and `upgrade` converts one in
place. A node of an earlier release runs on the same directory.
"""

from collections import Counter
from enum import Enum, auto

from raftstore.errors import StorageError
from raftstore.manage.progress import Progress
from raftstore.manage.upgrade import exchange
from raftstore.ownership import StateMachine
from raftstore.storage import converted, hard_state, identity, last_values, markers
from raftstore.storage.last_values import Fate, fate_of, read_last_values
from raftstore.system.disk import Disk
from raftstore.system.wording import counted


class Use(Enum):
    """What `recover` does with a file."""

    CARRIED = auto()  # The new directory gets its content.
    OBSOLETE = auto()  # It is only about the old cluster or the old directory.
    NAMED = auto()  # It stays behind, and the operator is told. So does a file that is not listed.


ACCOUNTED_FOR = {
    "wal": Use.CARRIED,
    "snapshots": Use.CARRIED,
    "audit": Use.CARRIED,
    last_values.FILE_NAME: Use.CARRIED,
    "lock": Use.OBSOLETE,
    identity.FILE_NAME: Use.OBSOLETE,
    hard_state.FILE_NAME: Use.OBSOLETE,
    markers.START_MARK: Use.OBSOLETE,
    markers.REPLACED_MARK: Use.NAMED,
    markers.COPY_MARK: Use.NAMED,
    markers.FORGOTTEN_MARK: Use.NAMED,
    converted.FILE_NAME: Use.NAMED,
    exchange.KEPT: Use.NAMED,
}


def name_unused_files(disk: Disk, directory: str, progress: Progress) -> None:
    """Tell the operator which files the new directory will lack."""
    if names := sorted(name for name in disk.listdir(directory) if ACCOUNTED_FOR.get(name, Use.NAMED) is Use.NAMED):
        progress(f"The new cluster does not use these files, which stay in the old directory: {', '.join(names)}.")


def save_kept_values(
    disk: Disk, directory: str, node_id: str, machine: StateMachine, end_sessions: bool, progress: Progress
) -> None:
    """Put the last values that the node has kept on disk into `machine`, which is its own state, and count them.

    Its next process could not save them, because every session gets a new epoch. Nothing can commit later in the old
    cluster, so a value goes in wherever that process would have saved it.
    """
    try:
        values = read_last_values(disk, directory)
    except (StorageError, OSError) as problem:
        progress(f"The new cluster loses the last values from the stop of {node_id}: {problem}.")
        return
    if not values:
        return
    if end_sessions:
        progress(f"The values that {node_id} has kept from its stop end with their sessions.")
        return
    fates: Counter[Fate] = Counter()
    for kept in values:
        if (fate := fate_of(kept, machine, node_id)) is None:
            machine.sessions[kept.session_id] = machine.sessions[kept.session_id]._replace(value=kept.value)
        fates[fate or Fate.SAVED] += 1
    progress(f"The new cluster gets {counted(fates[Fate.SAVED], 'last value')} from the stop of {node_id}.")
    if lost := fates[Fate.LOST]:
        progress(f"It loses {counted(lost, 'last value')}, because each session has changed since that stop.")
