"""Decides what a failed call on a node's files means: what the operator must do, and whether a restart may follow.

A node that has stopped on a full disk may restart without an operator, and loses nothing that it has acknowledged:

- It acknowledges an entry or a vote only after the sync that covers it. Every sync so far has succeeded, so all of that
  is on the disk.
- After the failed call the store writes nothing more. The files are therefore as a crash at that instant would have
  left them: at worst with an unfinished segment, a temporary file or a torn group that was never acknowledged. Every
  start repairs those (store.py), and refuses anything else.

A failed sync is different, even if its error is a full disk. The kernel has accepted the data and then lost it, so the
storage may have broken other promises too, as a thin volume that is out of space does. An operator must look at it.
"""

import errno
import os
from contextlib import suppress
from pathlib import Path

from raftstore.storage.inodes import FREE_INODES
from raftstore.storage.values import REMEDY
from raftstore.system.descriptors import SHORTAGE
from raftstore.system.disk import DanglingLinkError, SyncError, free_inodes_in
from raftstore.system.file_owners import advice_on_denial
from raftstore.system.foreign_links import ForeignLinkError
from raftstore.system.mounts import mount_of
from raftstore.system.shell import shell_command

_FULL = (errno.ENOSPC, errno.EDQUOT)
_EXT = ("ext2", "ext3", "ext4")
_STOPPED = ("emergency_ro", "shutdown")  # the mount options with which ext4 shows a stop, from Linux 6.15 on


def is_disk_full(failure: BaseException | None) -> bool:
    """Return whether a full disk or quota has caused this failure, without a failed sync."""
    is_full = False
    while failure is not None:
        if isinstance(failure, SyncError):
            return False
        is_full = is_full or (isinstance(failure, OSError) and failure.errno in _FULL)
        failure = failure.__cause__ or failure.__context__
    return is_full


def with_remedy(error: OSError, directory: str | Path) -> str:
    """Return the text of an error in a node's data or audit directory, followed by what to do."""
    if error.errno in SHORTAGE or isinstance(error, ForeignLinkError):
        return str(error)  # The disk works, and the error already says what to do.
    if isinstance(error, DanglingLinkError):
        return f"{error}; mount the node's volume there, or create that directory if the old disk is lost"
    if isinstance(error, PermissionError):
        return f"{error}; {advice_on_denial(error.filename or directory, directory)}"
    if error.errno == errno.EROFS or (error.errno == errno.EIO and is_stopped_by_error(Path(directory))):
        return f"{error}; {advice_on_read_only(Path(directory))}, and start the node again"
    if is_disk_full(error) and _has_no_inodes(Path(directory)):
        return f"{error}; the disk has no free inodes; {FREE_INODES}, and the node can start again with its data"
    if is_disk_full(error):
        return f"{error}; free up space or raise the quota, and the node can start again with its data"
    return (
        f"{error}; free up space or replace the disk, and start the node again; if it then refuses to start, {REMEDY}"
    )


def _has_no_inodes(directory: Path) -> bool:
    for path in (directory, *directory.parents):  # The directory itself may be what could not be created.
        with suppress(OSError):
            return free_inodes_in(os.statvfs(path)) == 0
    return False


def is_stopped_by_error(directory: Path) -> bool:
    """Return whether the mount table shows that the directory's file system has stopped writing after an error."""
    return any(option in _STOPPED for option in mount_of(directory).options)


def advice_on_read_only(directory: Path) -> str:
    """Return how to make a directory's file system writable, after it has refused a write.

    The kernel stops writing after an error, and no remount undoes that. Before Linux 6.12, ext4 then looks like a
    read-only mount. Since then it still counts as writable.

    The repair names the device, because the node may see other mount points than the operator does.
    """
    real = Path(os.path.realpath(directory))
    mount = mount_of(real)
    repair = "unmount and repair the file system, or reboot"
    if mount.kind in _EXT:
        unmount, check = shell_command("umount", mount.device), shell_command("fsck", mount.device)
        repair = f"run `{unmount}` and `{check}` and mount it again, or reboot if it cannot be unmounted"
        if "rw" in mount.options or is_stopped_by_error(real):
            return f"check `dmesg` for the error after which {mount.kind} has stopped writing, then {repair}"
    mount_point = next(path for path in (real, *real.parents) if _is_mount_point(path))
    remount = shell_command("mount -o remount,rw", mount_point)
    return f"check `dmesg`; after a disk error, {repair}; otherwise remount it with `{remount}`"


def _is_mount_point(path: Path) -> bool:
    """Return whether something is mounted at this path.

    A read-only bind mount has the device of its parent, so `ismount` misses it.
    """
    return os.path.ismount(path) or (_is_read_only(path) and not _is_read_only(path.parent))


def _is_read_only(path: Path) -> bool:
    return os.path.exists(path) and bool(os.statvfs(path).f_flag & os.ST_RDONLY)
