"""The temporary directory of a run. It is removed eventually, even if the run is killed.

Each run holds a lock on a file in its directory. The kernel releases the lock however the process exits, so the next
run can detect abandoned directories and remove them.
"""

import contextlib
import fcntl
import shutil
from collections.abc import Iterator
from pathlib import Path

from raftstore.testing.files import temporary_directory

LOCK = "jepsen_like.lock"


@contextlib.contextmanager
def scratch_directory() -> Iterator[Path]:
    """A private directory whose path is short enough for Unix sockets. It is removed at the end."""
    directory = temporary_directory()
    _remove_abandoned(directory.parent)
    fresh = directory / f".{LOCK}"
    with fresh.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        fresh.rename(directory / LOCK)  # others see the file only once it is locked
        try:
            yield directory
        finally:
            shutil.rmtree(directory, ignore_errors=True)


def _remove_abandoned(parent: Path) -> None:
    for path in parent.glob(f"raftstore-*/{LOCK}"):
        with contextlib.suppress(OSError), path.open() as lock:  # BlockingIOError: its run is still active
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            shutil.rmtree(path.parent, ignore_errors=True)


__all__ = ["scratch_directory"]
