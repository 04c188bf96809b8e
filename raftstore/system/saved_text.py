"""Edits whole lines of a user's text file, and preserves all other bytes exactly."""

import codecs
import re
from collections.abc import Iterable
from pathlib import Path

from raftstore.system.foreign_links import open_file
from raftstore.system.platform import sync_file
from raftstore.system.text_files import as_bytes

_VALUE = re.compile(rb"(=[ \t]*)[^#\r]*[^#\r \t]")


class SavedText:
    """The bytes of a file that `text_files.decode` accepts. Lines count from 1, as in the decoded text."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self._mark = codecs.BOM_UTF8 if data.startswith(codecs.BOM_UTF8) else b""
        self._separator = b"\r" if b"\r" in data and b"\n" not in data else b"\n"
        self._newline = b"\r\n" if b"\r\n" in data else self._separator
        self._lines = data.removeprefix(self._mark).split(self._separator)

    def with_lines(self, lines: Iterable[str]) -> bytes:
        """Return the file with these lines appended."""
        unfinished = [""] if self._lines[-1] else []
        return self.data + b"".join(as_bytes(line) + self._newline for line in [*unfinished, *lines])

    def with_line_after(self, number: int, line: str) -> bytes:
        """Return the file with this line inserted after line `number`."""
        added = self._file_of(self._lines[:number]).rstrip(b"\r") + self._newline + as_bytes(line)
        below = self._newline + self._separator.join(self._lines[number:]) if self._lines[number:] else b""
        return added + below

    def with_value(self, number: int, value: str) -> bytes:
        """Return the file with this value after the "=" on that line. A trailing comment is preserved."""
        lines = self._lines.copy()
        lines[number - 1] = _VALUE.sub(lambda found: found[1] + as_bytes(value), lines[number - 1], count=1)
        return self._file_of(lines)

    def without_lines(self, first: int, last: int) -> bytes:
        """Return the file without lines `first` through `last`."""
        return self._file_of(self._lines[: first - 1] + (self._lines[last:] or [b""]))

    def commented_out(self, first: int, last: int) -> bytes:
        """Return the file with lines `first` through `last` commented out."""
        lines = self._lines.copy()
        lines[first - 1 : last] = [b"# " + line if line.strip() else line for line in lines[first - 1 : last]]
        return self._file_of(lines)

    def overwrite(self, path: Path, data: bytes) -> None:
        """Write the new bytes in place. If that raises OSError, as on a full disk, the old content is restored.

        Replacing the file would not work, because it may be a link or a mount point, or have a different owner.
        """
        try:
            _write_in_place(path, data)
        except OSError:
            _write_in_place(path, self.data)
            raise

    def _file_of(self, lines: list[bytes]) -> bytes:
        return self._mark + self._separator.join(lines)


def _write_in_place(path: Path, data: bytes) -> None:
    with open_file(path, for_update=True) as file:
        file.write(data)
        file.truncate()
        sync_file(file.fileno())
