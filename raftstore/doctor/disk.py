"""Checks the directories of a node: their file system, free space and permissions, and whose data they hold."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

from raftstore.config import ClusterConfig, NodeConfig
from raftstore.doctor.report import AS_ROOT, Check, Verdict
from raftstore.errors import StorageError
from raftstore.store.storage.copy_mark import check_not_copied
from raftstore.store.storage.failures import advice_on_read_only
from raftstore.store.storage.identity import check_identity, read_identity
from raftstore.store.storage.replaced_mark import check_not_replaced
from raftstore.system.disk import OsDisk

MOUNTS = Path("/proc/self/mounts")
VOLATILE = ("tmpfs", "ramfs")
LOW_SPACE_FACTOR = 2  # Free space below this multiple of `disk_free_min_bytes` causes a warning.


def check_disk(config: ClusterConfig, node: NodeConfig) -> Iterator[Check]:
    """Check the data directory, and the audit directory if it is elsewhere. Neither has to exist yet."""
    yield _check_directory(config, node.data_dir, "data_dir")
    if not node.audit_dir.is_relative_to(node.data_dir):
        yield _check_directory(config, node.audit_dir, "audit.dir")
    yield _check_data(config, node)


def _check_directory(config: ClusterConfig, directory: Path, key: str) -> Check:
    existing = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
    if not os.path.exists(existing):
        detail = f"{existing} is a link to {existing.readlink()}, which does not exist or is not accessible"
        remedy = "Mount the node's volume there, or create that directory if the old disk is lost."
        return Check("disk", Verdict.WARNING, detail, remedy)
    if not existing.is_dir():
        return Check("disk", Verdict.PROBLEM, f"{existing} is not a directory", f"Move it away, or change {key}.")
    info = os.statvfs(existing)
    if info.f_flag & os.ST_RDONLY:
        remedy = f"Change {key}, or {advice_on_read_only(directory)}."
        return Check("disk", Verdict.PROBLEM, f"{directory} is on a read-only file system", remedy)
    free_bytes = info.f_bavail * info.f_frsize
    needed_bytes = config.storage.disk_free_min_bytes
    free = f"{directory} has {free_bytes >> 20:,} MiB free"
    if free_bytes < LOW_SPACE_FACTOR * needed_bytes:
        detail = f"{free}, and the node needs {needed_bytes >> 20:,} MiB (storage.disk_free_min_bytes)"
        verdict = Verdict.PROBLEM if free_bytes < needed_bytes else Verdict.WARNING
        return Check("disk", verdict, detail, f"Free some space, or change {key}.")
    if info.f_files and not info.f_favail:
        return Check("disk", Verdict.PROBLEM, f"{directory} has no free inodes", f"Delete files, or change {key}.")
    if (kind := _file_system(existing)) in VOLATILE:
        detail = f"{directory} is on {kind}, so a reboot loses what the node has acknowledged"
        return Check("disk", Verdict.WARNING, detail, f"Set {key} to a directory on a disk.")
    if not os.access(existing, os.W_OK | os.X_OK):
        detail = f"{free}, but this user cannot write to {existing}"
        return Check("disk", Verdict.UNCHECKED, detail, "Run this as the user who runs the node.")
    return Check("disk", Verdict.OK, free)


def _file_system(path: Path) -> str:
    """Return the type of the file system that holds this path. Of two mounts at one point, the later one wins."""
    real = path.resolve()
    found = ""
    depth = 0
    for line in MOUNTS.read_text(errors="replace").splitlines():
        _, escaped, kind, *_ = line.split(" ")
        place = Path(re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), escaped))
        if real.is_relative_to(place) and len(place.parts) >= depth:
            found = kind
            depth = len(place.parts)
    return found


def _check_data(config: ClusterConfig, node: NodeConfig) -> Check:
    """Skip the log. Verifying it takes time proportional to its size, and has its own command."""
    directory = str(node.data_dir)
    try:
        found = read_identity(OsDisk(), directory)
        if found is None:
            return Check("data", Verdict.OK, f"{directory} has no node data yet")
        wanted = found._replace(cluster=config.cluster, node_id=node.id, strategy=config.strategy)
        check_identity(directory, found, wanted)
        check_not_replaced(OsDisk(), directory)
        check_not_copied(OsDisk(), directory)
    except PermissionError:
        return Check("data", Verdict.UNCHECKED, f"this user cannot read {directory}", AS_ROOT)
    except StorageError as problem:
        return Check("data", Verdict.PROBLEM, str(problem))
    return Check("data", Verdict.OK, f"{directory} belongs to {node.id} (`raftstore wal verify` checks its log)")
