"""Reaches a Unix socket whose path is too long for `bind` and `connect`, as happens in deeply nested directories.

Other programs, such as curl, need a relative path to such a socket.
"""

import errno
import os
import weakref
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from raftstore.system.platform import open_directory_handle

UNIX_PATH_BYTES_MAX = 100  # Linux accepts 107 bytes for the path of a socket, and some systems only 103
# The longest file name of a socket whose path is too long to bind. This is what remains of the 107 bytes after
# /proc/self/fd/N/. With a longer one the node does not start.
SOCKET_NAME_BYTES_MAX = 80


def is_long(path: str | Path) -> bool:
    """Return whether the kernel may reject this socket path as too long."""
    return len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX


class Shortcut:
    """A short `path` to a socket, through a descriptor of its directory. It is valid in this process until `close`.

    It does not resolve until `look_up` is called, so the directory need not exist yet.
    """

    def __init__(self, long_path: str | Path) -> None:
        self._directory = Path(long_path).parent
        self._descriptor = os.open(os.devnull, os.O_RDONLY)
        self._release = weakref.finalize(self, os.close, self._descriptor)
        self.path = f"/proc/self/fd/{self._descriptor}/{Path(long_path).name}"

    def look_up(self) -> None:
        """Point `path` at the directory that currently has that name. Raises OSError if it cannot be opened."""
        if not self._release.alive:  # The number may belong to another file by now.
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        directory = open_directory_handle(self._directory)
        try:
            os.dup2(directory, self._descriptor, inheritable=False)
        finally:
            os.close(directory)

    def close(self) -> None:
        """Close the descriptor. A second call does nothing."""
        self._release()


@contextmanager
def short_path(path: str | Path) -> Iterator[str]:
    """Yield a path to the socket that is short enough for the kernel. It is valid in this process, inside the block.

    A long path is replaced by one through a descriptor of its directory. Raises OSError if that cannot be opened.
    """
    if not is_long(path):
        yield str(path)
        return
    with closing(Shortcut(path)) as shortcut:
        shortcut.look_up()
        yield shortcut.path
