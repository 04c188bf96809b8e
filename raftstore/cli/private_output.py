"""Keeps secrets out of files that other users can read. A shell creates the file of `>` with the usual umask."""

import io
import os
import stat
import sys
from contextlib import suppress

from raftstore.cli.exits import Failure

_FOR_OTHERS = stat.S_IRWXG | stat.S_IRWXO


def make_stdout_private() -> None:
    """Leave a regular file on standard output to its owner alone, or raise Failure.

    Every command that prints a secret calls this first, before it changes anything.
    """
    if sys.stdout is None:
        return
    try:
        descriptor = sys.stdout.fileno()
    except io.UnsupportedOperation:
        return
    if _is_shared_file(descriptor):
        with suppress(OSError):  # Some file systems report success and change nothing, so only the result counts.
            os.fchmod(descriptor, stat.S_IRUSR | stat.S_IWUSR)
    if _is_shared_file(descriptor):
        raise Failure(
            "the output may hold a secret, but its file is open to other users, and this user cannot change that. "
            "Nothing was printed or changed. Run `chmod 600` on that file first, or use a pipe."
        )


def _is_shared_file(descriptor: int) -> bool:
    mode = os.fstat(descriptor).st_mode
    return stat.S_ISREG(mode) and bool(mode & _FOR_OTHERS)
