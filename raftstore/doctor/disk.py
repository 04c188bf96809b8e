"""Checks the directories of a node: their file system, free space and permissions, and whose data they hold."""

import errno
import os
import stat
from collections.abc import Iterator
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.doctor.owners import user_of
from raftstore.doctor.report import AS_ROOT, Check, Verdict
from raftstore.errors import StorageError
from raftstore.storage.failures import advice_on_read_only, is_stopped_by_error
from raftstore.storage.identity import check_identity, read_identity
from raftstore.storage.inodes import FREE_INODES, INODES_MIN, about_shortage
from raftstore.storage.markers import check_may_start
from raftstore.system.disk import OsDisk, free_inodes_in
from raftstore.system.file_owners import FileOwner
from raftstore.system.mounts import VOLATILE, mount_of
from raftstore.system.programs import CommandError
from raftstore.system.trial_write import try_write
from raftstore.system.users import user_name

LOW_SPACE_FACTOR = 2  # Free space below this multiple of `disk_free_min_bytes` causes a warning.
_WORST_FIRST = (Verdict.PROBLEM, Verdict.WARNING, Verdict.UNCHECKED, Verdict.OK)


def check_disk(config: ClusterConfig, node: NodeConfig, *, tries_write: bool) -> Iterator[Check]:
    """Check the data directory, and the audit directory if it is elsewhere. Neither has to exist yet."""
    directories = {"data_dir": node.data_dir}
    if not node.audit_dir.is_relative_to(node.data_dir):
        directories["audit.dir"] = node.audit_dir
    for key, directory in directories.items():
        existing = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
        check = _check_path(existing, key) or _check_file_system(config, directory, existing, key)
        if tries_write and os.path.isdir(existing) and check.verdict is not Verdict.PROBLEM:
            failed = _check_write(directory, existing, key, user_of(config, node)) or check
            check = min(check, failed, key=lambda each: _WORST_FIRST.index(each.verdict))
        yield check
    yield _check_data(config, node)


def _check_path(existing: Path, key: str) -> Check | None:
    if not os.path.exists(existing):
        detail = f"{existing} is a link to {existing.readlink()}, which does not exist or is not accessible"
        remedy = "Mount the node's volume there, or create that directory if the old disk is lost."
        return Check("disk", Verdict.WARNING, detail, remedy)
    if not existing.is_dir():
        return Check("disk", Verdict.PROBLEM, f"{existing} is not a directory", f"Move it away, or change {key}.")
    return None


def _check_file_system(config: ClusterConfig, directory: Path, existing: Path, key: str) -> Check:
    """Return the worst finding. `existing` is the directory, or its nearest parent that exists."""
    info = os.statvfs(existing)
    if info.f_flag & os.ST_RDONLY or is_stopped_by_error(existing):
        return _read_only(directory, key)
    free_bytes = info.f_bavail * info.f_frsize
    needed_bytes = config.storage.disk_free_min_bytes
    free = f"{directory} has {free_bytes >> 20:,} MiB free"
    low = f"{free}, and the node needs {needed_bytes >> 20:,} MiB (storage.disk_free_min_bytes)"
    if free_bytes < needed_bytes:
        return Check("disk", Verdict.PROBLEM, low, f"Free some space, or change {key}.")
    if (inodes := free_inodes_in(info)) is not None and inodes < INODES_MIN:
        return Check("disk", Verdict.PROBLEM, about_shortage(directory, inodes), f"Change {key}, or {FREE_INODES}.")
    if free_bytes < LOW_SPACE_FACTOR * needed_bytes:
        return Check("disk", Verdict.WARNING, low, f"Free some space, or change {key}.")
    if (kind := mount_of(existing).kind) in VOLATILE:
        detail = f"{directory} is on {kind}, so a reboot loses what the node has acknowledged"
        return Check("disk", Verdict.WARNING, detail, f"Set {key} to a directory on a disk.")
    return Check("disk", Verdict.OK, free)


def _read_only(directory: Path, key: str) -> Check:
    remedy = f"Change {key}, or {advice_on_read_only(directory)}."
    return Check("disk", Verdict.PROBLEM, f"{directory} is on a read-only file system", remedy)


def _check_write(directory: Path, existing: Path, key: str, user: FileOwner | None) -> Check | None:
    """Try a write, as the node's user if this process is root. Return None if it succeeds."""
    as_other = user if os.geteuid() == 0 else None
    uid = os.geteuid() if as_other is None else as_other.uid
    try:
        error = try_write(existing, as_other)
    except CommandError as problem:
        detail = f"no write to {existing} could be tried as {user_name(uid)}: {problem}"
        return Check("disk", Verdict.UNCHECKED, detail, f"Run this as {user_name(uid)}.")
    if error is None:
        return None
    detail = f"{user_name(uid)} cannot write to {existing}: {error.strerror}"
    match error.errno:
        case errno.EROFS:
            return _read_only(directory, key)
        case errno.ENOSPC | errno.EDQUOT:
            return Check("disk", Verdict.PROBLEM, detail, f"Free some space, raise the quota, or change {key}.")
        case errno.EACCES | errno.EPERM:
            return _denied(detail, directory, uid, is_nodes_user=user is not None and user.uid == uid)
        case errno.EMFILE | errno.ENFILE | errno.ENOMEM:  # These say nothing about the disk.
            return Check("disk", Verdict.UNCHECKED, detail)
    return Check("disk", Verdict.PROBLEM, detail, f"Check `dmesg` for disk errors, or change {key}.")


def _denied(detail: str, directory: Path, uid: int, *, is_nodes_user: bool) -> Check:
    """Judge a denied write. No setting names the node's user, so only the owner of the directory is certain to be it.

    Even then, a closed parent proves nothing: it may be the host's view of a container's volume.
    """
    remedy = f"If the node runs as {user_name(uid)}, check the owner, mode and attributes along that path."
    if os.path.isdir(directory) and (found := directory.stat()).st_uid == uid:
        is_closed = found.st_mode & stat.S_IRWXU != stat.S_IRWXU
        if is_closed or uid == os.geteuid():
            return Check("disk", Verdict.PROBLEM, detail, remedy)
    if is_nodes_user:
        return Check("disk", Verdict.WARNING, detail, remedy)
    return Check("disk", Verdict.UNCHECKED, detail, "Run this as the user who runs the node.")


def _check_data(config: ClusterConfig, node: NodeConfig) -> Check:
    """Skip the log. Verifying it takes time proportional to its size, and has its own command."""
    directory = str(node.data_dir)
    try:
        found = read_identity(OsDisk(), directory)
        if found is None:
            return Check("data", Verdict.OK, f"{directory} has no node data yet")
        wanted = found._replace(cluster=config.cluster, node_id=node.id, strategy=config.strategy)
        check_identity(directory, found, wanted)
        check_may_start(OsDisk(), directory)
    except PermissionError:
        return Check("data", Verdict.UNCHECKED, f"this user cannot read {directory}", AS_ROOT)
    except StorageError as problem:
        return Check("data", Verdict.PROBLEM, str(problem))
    return Check("data", Verdict.OK, f"{directory} belongs to {node.id} (`raftstore wal verify` checks its log)")
