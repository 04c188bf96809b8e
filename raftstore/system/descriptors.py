"""Protects a node from two file descriptor hazards: running out of them, and forking.

**Running out.** A program that embeds a node often has one socket per client. Those sockets and the node's files share
one limit (`ulimit -n`). So the `Reserve` holds a few spare descriptors for the log, the snapshots and the audit files.
When storage cannot open a file, it closes a spare one and tries again. When storage closes a file, the reserve keeps
the descriptor, so that the rest of the program cannot take it in the meantime. If the reserve is empty too, the threads
that write the log and the snapshots wait until a descriptor is free. That is safe because nothing has been written at
that point. To the node it looks like a disk that hangs rather than one that has failed.

**Fork.** A forked child inherits all descriptors. If it kept them, the data directory would stay locked and the
connections to the peers would stay open after the parent died. So the child redirects each of them to /dev/null. This
sends nothing to the peers and does not disturb the parent. The child does not close the descriptors, because its copies
of the Python objects still hold their numbers. Such an object would eventually close a file that was opened later under
the same number.

This module takes no lock. In a forked child a lock could stay held forever, because the thread that held it does not
exist there.
"""

import contextlib
import errno
import os
import threading
import time
from collections.abc import Callable, Iterator
from typing import Protocol
from weakref import WeakSet

# File descriptors in reserve. The log, the snapshots and the audit files never need more at the same time. If none is
# left, writes wait.
SPARES_MAX = 8
RETRY_S = 0.1  # how long a waiting thread sleeps before it tries again
SHORTAGE = (errno.EMFILE, errno.ENFILE)  # this process has no descriptor left, or the whole machine has none
ADVICE = (
    "this process is out of file descriptors; raise its limit (ulimit -n, or LimitNOFILE of the service), or let it "
    "open fewer files and connections"
)


class HasFileno(Protocol):
    """An object that owns a file descriptor, for example a socket."""

    def fileno(self) -> int:
        """Return the descriptor, or -1 when it has been closed."""


class Reserve:
    """Spare file descriptors, which are open on the null device until they are needed.

    Any thread may call any method. Every change to the list of spares is a single atomic operation. If two threads want
    the last spare, one of them gets it and the other one tries again.
    """

    def __init__(self) -> None:
        self._null = -1
        self._spares: list[int] = []
        self._wait_policy = threading.local()  # holds `is_needed` in the threads that may wait

    def fill(self) -> None:
        """Open spare descriptors until there are `SPARES_MAX`, or until the process has no more."""
        if len(self._spares) >= SPARES_MAX:
            return
        with contextlib.suppress(OSError):
            if self._null < 0:
                self._null = _open_null()
            while len(self._spares) < SPARES_MAX:
                self._spares.append(_open_null())

    def lend[T](self, opening: Callable[[], T]) -> T:
        """Call `opening`, which opens one file, and return its result. Give it a spare descriptor if there is no other.

        `opening` must have no effect when it fails for lack of a descriptor, because it is then called again. If the
        reserve is empty too, the call waits in a thread that runs under `waiting_while`. In other threads it raises
        OSError, with a message that says what to do.
        """
        self.fill()
        while True:
            try:
                return opening()
            except OSError as error:
                if error.errno not in SHORTAGE:
                    raise
                if self._spares:
                    with contextlib.suppress(IndexError):  # Another thread has just taken the last one.
                        os.close(self._spares.pop())
                elif self._may_wait():
                    time.sleep(RETRY_S)
                else:
                    raise OSError(error.errno, ADVICE, error.filename) from None

    def close(self, descriptor: int) -> None:
        """Close the file that `descriptor` refers to, and keep the descriptor as a spare if the reserve is not full.

        The caller must have synced what it wrote, because this does not report disk errors.
        """
        if self._null >= 0 and len(self._spares) < SPARES_MAX:
            # dup2 closes the file and opens the null device under the same number, in one system call, so no other
            # thread can take the number in between.
            os.dup2(self._null, descriptor, inheritable=False)
            self._spares.append(descriptor)
        else:
            os.close(descriptor)

    @contextlib.contextmanager
    def waiting_while(self, is_needed: Callable[[], bool]) -> Iterator[None]:
        """Within this context `lend` waits for a descriptor as long as `is_needed()` is true. For this thread only."""
        self._wait_policy.is_needed = is_needed
        try:
            yield
        finally:
            del self._wait_policy.is_needed

    def _may_wait(self) -> bool:
        is_needed: Callable[[], bool] | None = getattr(self._wait_policy, "is_needed", None)
        return is_needed is not None and is_needed()

    @property
    def is_exhausted(self) -> bool:
        """Whether even the spare descriptors are in use. Explains to an operator why the disk seems to hang."""
        return self._null >= 0 and not self._spares


RESERVE = Reserve()
_HELD: WeakSet[HasFileno] = WeakSet()


def keep_from_children[H: HasFileno](holder: H) -> H:
    """Make every forked child give up the descriptor of `holder`. Returns `holder`."""
    _HELD.add(holder)
    return holder


def release_after_fork() -> None:
    """Redirect every descriptor of the parent's nodes to the null device. Runs first in each forked child."""
    held = [descriptor for descriptor in (holder.fileno() for holder in _HELD) if descriptor >= 0]
    if not held:
        return
    try:
        null = _open_null()
    except OSError:  # No descriptor is free, so the first one that the child gives up makes room for this one.
        os.close(held[0])
        null = _open_null()
    for descriptor in held:
        if descriptor != null:
            os.dup2(null, descriptor, inheritable=False)


def _open_null() -> int:
    return os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)


os.register_at_fork(after_in_child=release_after_fork)
