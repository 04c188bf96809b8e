"""Tries whether a user can write to a directory, because mount flags and modes do not show every obstacle."""

import os
import tempfile
from pathlib import Path

from raftstore.system.file_owners import FileOwner
from raftstore.system.programs import call_in_child
from raftstore.system.users import groups_of

TRIAL_BYTES = 4096  # Some file systems keep a smaller file in its inode, and would need no block for it.


def try_write(directory: Path, user: FileOwner | None = None) -> OSError | None:
    """Create, write and sync a file in this directory. Return the error, if there is one.

    The file has no name, so no other process sees it, and not even SIGKILL leaves it behind. On a file system without
    O_TMPFILE, such as NFS, it has a name until it is open.

    Only root may pass a `user`. Raises CommandError if it cannot act as that user.
    """
    if user is None:
        number = _write(str(directory))
    else:  # All threads of a process have the same user.
        number = call_in_child(_write_as, directory, user.uid, user.gid, sorted(groups_of(user.uid)))
    return OSError(number, os.strerror(number)) if number else None


def _write_as(directory: str, uid: int, gid: int, groups: list[int]) -> int:
    os.setgroups(groups)
    os.setgid(gid)
    os.setuid(uid)
    return _write(directory)


def _write(directory: str) -> int:
    """Return the number of the error, or 0."""
    try:
        with tempfile.TemporaryFile(dir=directory, prefix=".raftstore-doctor-") as file:
            file.write(os.urandom(TRIAL_BYTES))  # A compressing file system would store no block of zeros.
            file.flush()
            os.fsync(file.fileno())
    except OSError as error:
        if error.errno is None:
            raise
        return error.errno
    return 0
