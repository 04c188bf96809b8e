"""Reaches a Unix socket whose path is too long for `bind` and `connect`, as it is in a deep directory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

UNIX_PATH_BYTES_MAX = 100  # Linux accepts 107 bytes for the path of a socket, and some systems only 103
# The longest file name of a socket whose path is too long to bind. It is what is left of the 107 bytes behind
# /proc/self/fd/N/. With a longer one the node does not start.
SOCKET_NAME_BYTES_MAX = 80


def is_long(path: str | Path) -> bool:
    """Return whether the kernel may refuse this path of a socket."""
    return len(os.fsencode(path)) > UNIX_PATH_BYTES_MAX


@contextmanager
def short_path(path: str | Path) -> Iterator[str]:
    """Give a path to the same socket that the kernel takes. It is valid in this process, until the block ends.

    A long path is replaced by one through a descriptor of its directory. Raises OSError if that cannot be opened.
    """
    if not is_long(path):
        yield str(path)
        return
    directory = os.open(Path(path).parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory}/{Path(path).name}"
    finally:
        os.close(directory)
