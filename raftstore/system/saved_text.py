"""Edits whole lines of a user's text file, and preserves all other bytes exactly."""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from raftstore.system.foreign_links import open_file
from raftstore.system.platform import sync_file
from raftstore.system.text_files import END_OF_FILE, wide_encoding

_BYTE_BY_BYTE = "latin-1"  # round-trips every byte, whatever the line's real encoding
_VALUE = re.compile(r"(=[ \t]*)[^#\r]*[^#\r \t]")
_MARK = re.compile("\ufeff|\xef\xbb\xbf|")


class SavedText:
    """The bytes of a file that `text_files.decode` accepts. Lines count from 1, as in the decoded text."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self._encoding = wide_encoding(data) or _BYTE_BY_BYTE
        text = data.decode(self._encoding)
        self._mark = _MARK.findall(text[:3])[0]
        self._ending = END_OF_FILE if text.endswith(END_OF_FILE) else ""
        text = text.removeprefix(self._mark).removesuffix(self._ending)
        self._separator = "\r" if "\r" in text and "\n" not in text else "\n"
        self._newline = "\r\n" if "\r\n" in text else self._separator
        self._lines = text.split(self._separator)

    def is_guessed(self, line: int) -> bool:
        """Return whether the line is not in a Unicode encoding, so that `decode` had to guess its characters."""
        if self._encoding != _BYTE_BY_BYTE:
            return False
        try:
            self._lines[line - 1].encode(_BYTE_BY_BYTE).decode("utf-8")
        except UnicodeDecodeError:
            return True
        return False

    def with_lines(self, lines: Iterable[str]) -> bytes:
        """Return the file with these ASCII lines appended."""
        unfinished = [""] if self._lines[-1] else []
        added = "".join(line + self._newline for line in [*unfinished, *lines])
        return self._encoded(self._separator.join(self._lines) + added)

    def with_line_after(self, number: int, line: str) -> bytes:
        """Return the file with this ASCII line inserted after line `number`."""
        added = self._separator.join(self._lines[:number]).rstrip("\r") + self._newline + line
        below = self._newline + self._separator.join(self._lines[number:]) if self._lines[number:] else ""
        return self._encoded(added + below)

    def with_value(self, number: int, value: str) -> bytes:
        """Return the file with this ASCII value after the "=" on that line. A trailing comment is preserved."""
        lines = self._lines.copy()
        lines[number - 1] = _VALUE.sub(lambda found: found[1] + value, lines[number - 1], count=1)
        return self._encoded(self._separator.join(lines))

    def without_lines(self, first: int, last: int) -> bytes:
        """Return the file without lines `first` through `last`."""
        return self._encoded(self._separator.join(self._lines[: first - 1] + (self._lines[last:] or [""])))

    def commented_out(self, first: int, last: int) -> bytes:
        """Return the file with lines `first` through `last` commented out."""
        lines = self._lines.copy()
        lines[first - 1 : last] = [f"# {line}" if line.strip() else line for line in lines[first - 1 : last]]
        return self._encoded(self._separator.join(lines))

    def overwrite(self, path: Path, data: bytes) -> None:
        """Write the new bytes in place. If that raises OSError, as on a full disk, the old content is restored.

        Replacing the file would not work, because it may be a link or a mount point, or have a different owner.
        """
        try:
            _write_in_place(path, data)
        except OSError:
            _write_in_place(path, self.data)
            raise

    def _encoded(self, text: str) -> bytes:
        return f"{self._mark}{text}{self._ending}".encode(self._encoding)


def _write_in_place(path: Path, data: bytes) -> None:
    with open_file(path, for_update=True) as file:
        file.write(data)
        file.truncate()
        sync_file(file.fileno())
