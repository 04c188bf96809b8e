"""Remembers which audit files have lost events to another program, such as logrotate, until an operator has acted.

An empty file marks such a loss. Truncation leaves one, and the node creates one in place of a file that was renamed or
deleted. So the loss outlasts a restart, the verifier sees it, and nobody mistakes it for the removal of old files. The
operator ends it by putting the content back, or by deleting the empty file.
"""

from collections.abc import Iterable
from contextlib import closing, suppress
from pathlib import Path

from raftstore.system.disk import Disk
from raftstore.system.wording import counted

EMPTY_BYTES_MAX = 1  # A file of this size counts as empty, because `echo > FILE` leaves a newline.


class Losses:
    """The damaged files of one node. Only the writer's thread calls the methods. They may raise OSError."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._sizes: dict[Path, int] = {}  # each file's size when its damage was found
        self.problem: str | None = None  # what is damaged, and what to do. Any thread may read it.

    def mark(self, path: Path) -> None:
        """Create an empty file in place of one that has lost its name. An existing file stays as it is."""
        if not self._disk.exists(str(path)):
            self._disk.open(str(path), create=True).close()

    def adopt_empty(self, paths: Iterable[Path]) -> None:
        """Replace each empty file that the node may not open with one of its own, because it could not start on it.

        logrotate's `create` leaves such a file if it names another owner.
        """
        for path in paths:
            try:
                with suppress(FileNotFoundError):
                    self._disk.open(str(path), read_only=True).close()
            except PermissionError:
                if path.stat().st_size == 0:
                    self._disk.unlink(str(path))
                    self.mark(path)

    def add(self, path: Path) -> None:
        """Record that a file is damaged."""
        self._sizes[path] = size_of(path, self._disk) or 0
        self._describe()

    def add_empty(self, paths: Iterable[Path]) -> None:
        """Record those of the files that are empty."""
        sizes = ((path, size_of(path, self._disk)) for path in paths)
        self._sizes |= {path: size for path, size in sizes if size is not None and size <= EMPTY_BYTES_MAX}
        self._describe()

    def review(self) -> None:
        """Forget the files that were put back or deleted. It stops at the first other one, so that it stays cheap."""
        for path in sorted(self._sizes):
            size = size_of(path, self._disk)
            if size is not None and (size == self._sizes[path] or size <= EMPTY_BYTES_MAX):
                break
            del self._sizes[path]
        self._describe()

    def _describe(self) -> None:
        if not self._sizes:
            self.problem = None
            return
        others = len(self._sizes) - 1
        more = f" (and {counted(others, 'later file')})" if others else ""
        self.problem = (
            f"{min(self._sizes)}{more} was truncated, renamed, deleted or changed by another program. New events go "
            "to a new file. Keep logrotate and the like out of that directory. Then copy the original over the damaged "
            'file, or delete that file to accept the loss. See "A file was truncated or removed" in the manual'
        )


def size_of(path: Path, disk: Disk) -> int | None:
    """Return the size of the file that has this name now, or None if there is none. A forbidden one counts as 0."""
    try:
        with closing(disk.open(str(path), read_only=True)) as file:
            return file.size()
    except FileNotFoundError:
        return None
    except PermissionError:
        return 0
