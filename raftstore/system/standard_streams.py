"""Finds out whether standard output takes what a command prints, before the write and after it."""

import errno
import io
import os
import select
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from raftstore.system.platform import reserve_room, sync_file


@contextmanager
def checked_streams() -> Iterator[None]:
    """Make each failed write raise where it happens, and only there. The block must flush what it prints.

    With PYTHONUNBUFFERED, Python would ignore that a filling disk took only a part of a write. And at exit it would
    repeat a failed write, print that error too, and replace the exit status with 120.
    """
    stdout = sys.stdout
    if isinstance(stdout, io.TextIOWrapper) and isinstance(stdout.buffer, io.FileIO):
        buffer = io.BufferedWriter(io.FileIO(stdout.fileno(), "w", closefd=False))
        sys.stdout = io.TextIOWrapper(buffer, stdout.encoding, stdout.errors, line_buffering=True)
    try:
        yield
    finally:
        for stream in filter(None, (sys.stdout, sys.stderr)):
            try:
                stream.flush()
            except OSError:
                os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def check_stdout(size: int) -> None:
    """Raise OSError if it is already certain that printing `size` bytes would fail. This prints nothing."""
    if sys.stdout is None:
        raise OSError(errno.EBADF, "it is closed")
    with suppress(io.UnsupportedOperation):  # It has no descriptor.
        descriptor = sys.stdout.fileno()
        found = os.fstat(descriptor)
        if stat.S_ISREG(found.st_mode):
            reserve_room(descriptor, found.st_size, size)
        elif stat.S_ISCHR(found.st_mode):
            os.write(descriptor, b"")  # This fails on a terminal that has hung up.
        elif _has_no_reader(descriptor):
            raise OSError(errno.EPIPE, "no program reads the pipe")


def sync_stdout() -> None:
    """Make what was printed durable if it went to a file. A network file system may report a full disk only now."""
    with suppress(io.UnsupportedOperation):  # It has no descriptor.
        if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode):
            sync_file(sys.stdout.fileno())


def _has_no_reader(descriptor: int) -> bool:
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))
