"""Reads text files as editors save them: with a byte order mark, in UTF-16, with CRLF, or with invisible spaces."""

from __future__ import annotations

import codecs
import io
import os
import re
import unicodedata
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from raftstore.errors import ConfigError
from raftstore.system.file_kinds import HEAD_BYTES, refuse_binary
from raftstore.system.foreign_links import open_input

# The straight quotes, and the typographic ones that web pages and word processors substitute.
DOUBLE_QUOTES = '"\u201c\u201d\u201e\u201f\xab\xbb'
SINGLE_QUOTES = "'\u2018\u2019\u201a\u201b"
QUOTES = DOUBLE_QUOTES + SINGLE_QUOTES

# The UTF-32 BOM starts with the UTF-16 BOM, so it comes first.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
}
END_OF_FILE = "\x1a"  # The Windows `copy` command appends it.
_RETURNS_AT_END = re.compile(r"(?<!\r)\r+(?=\n|\Z)")  # A file that was converted twice has two.
_OTHER_SPACES = [0xA0, 0x1680, *range(0x2000, 0x200B), 0x202F, 0x205F, 0x3000]
_WITHOUT_WIDTH = [0xAD, 0x200B, 0x200E, 0x200F, *range(0x202A, 0x202F), 0x2060, *range(0x2066, 0x206A), 0xFEFF]
_PLAIN_SPACES = dict.fromkeys(_OTHER_SPACES, " ") | dict.fromkeys(_WITHOUT_WIDTH, "")


def expanded(path: str | Path) -> Path:
    """Return the path with `~` expanded, which the shell does not do inside quotes, after `=` or in files."""
    return Path(os.path.expanduser(path))


def absolute(path: str | Path) -> Path:
    """Return the path as a message about a missing file should name it, which reveals a wrong working directory."""
    try:
        return expanded(path).absolute()
    except OSError:  # The working directory was deleted.
        return expanded(path)


def read_file(path: str | Path, bytes_max: int) -> str:
    """Return the text of a file that a person may have edited, as `decode` does.

    Raises OSError if it cannot be read, because only the caller knows what to advise then.
    """
    with open_input(expanded(path)) as file:
        return read_text(file, str(path), bytes_max)


def read_named(file: str | Path | IO[bytes], bytes_max: int) -> tuple[str, str]:
    """Return the name for messages and the text of a path, or of an open file such as standard input."""
    if isinstance(file, (str, Path)):
        return str(file), read_file(file, bytes_max)
    name = getattr(file, "name", None)
    source = name if isinstance(name, str) and name != "<stdin>" else "standard input"
    return source, read_text(file, source, bytes_max)


def read_text(file: IO[bytes], source: str, bytes_max: int) -> str:
    """Return the text of an open file, as `decode` does. Raises ConfigError if it is too large or is not text.

    `source` is the name of the file in messages.
    """
    return decode(read_bytes(file, source, bytes_max), source)


def read_bytes(file: IO[bytes], source: str, bytes_max: int) -> bytes:
    """Return the bytes of an open file. Raises ConfigError if it exceeds `bytes_max`, even if it is endless."""
    data = file.read(bytes_max + 1)
    if len(data) > bytes_max:
        refuse_binary(data, source)
        raise ConfigError(f"{source}: the file is larger than {bytes_max:,} bytes. Is it the right one?")
    return data


def read_lines(path: str | Path, line_chars_max: int) -> Iterator[str]:
    """Yield the lines of a file that may be too large to keep in memory. Undecodable bytes become U+FFFD.

    Raises OSError as `read_file` does, and ConfigError if a line is too long or is not text.
    """
    with expanded(path).open("rb") as file:
        refuse_binary(file.peek(HEAD_BYTES), str(path))
        text = io.TextIOWrapper(file, wide_encoding(file.peek(4)) or "utf-8", errors="replace")
        for number, whole in enumerate(iter(lambda: text.readline(line_chars_max + 1), ""), start=1):
            line = whole.removeprefix("\ufeff").removesuffix("\n")
            if "\0" in line:
                raise ConfigError(f"{path}: line {number}: there is a NUL byte. Save the whole file as UTF-8.")
            if len(line) > line_chars_max:
                raise ConfigError(f"{path}: line {number}: it has more than {line_chars_max:,} characters.")
            yield line.strip(END_OF_FILE)


def decode(data: bytes, source: str) -> str:
    """Return the text without a byte order mark and with LF line endings. Raises ConfigError if it is not text."""
    refuse_binary(data, source)
    encoding = wide_encoding(data)
    try:
        text = data.decode(encoding).removeprefix("\ufeff") if encoding else _narrow_text(data)
    except UnicodeDecodeError:
        raise ConfigError(f"{source}: the file looks like {encoding}, but is corrupt. Save it as UTF-8.") from None
    if "\n" not in text:
        text = text.replace("\r", "\n")
    text = _RETURNS_AT_END.sub("", text.removesuffix(END_OF_FILE).replace("\r\n", "\n"))
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise ConfigError(
            f"{source}: line {line}: the file contains a NUL byte, so it is not text. Is it the right one?"
        )
    return text


def with_plain_spaces(text: str) -> str:
    """Clean up text copied from a web page: replace special spaces with plain ones, and remove zero-width ones."""
    return text.translate(_PLAIN_SPACES)


def character_name(character: str) -> str:
    """Describe a character that is invisible or easily mistaken for another, for use in a message."""
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'a control character').lower()})"


def wide_encoding(data: bytes) -> str | None:
    """Detect UTF-16 and UTF-32 by their BOM, and UTF-16 also by the zero bytes in leading ASCII characters."""
    for mark, encoding in _MARKS.items():
        if data.startswith(mark):
            return encoding
    match [byte == 0 for byte in data[:4]]:
        case [False, True, False, True]:
            return "utf-16-le"
        case [True, False, True, False]:
            return "utf-16-be"
    return None


def _narrow_text(data: bytes) -> str:
    """Decode each line separately if necessary, because several editors may have written one file."""
    data = data.removeprefix(codecs.BOM_UTF8)
    try:
        return data.decode("utf-8")
    except UnicodeDecodeError:
        if data.decode("utf-8", errors="ignore").isascii():  # No line has multibyte UTF-8, and this is much faster.
            return _narrow_line(data)
        text = io.StringIO()  # A list of all lines could be many times larger than the file.
        text.writelines(map(_narrow_line, io.BytesIO(data if b"\n" in data else data.replace(b"\r", b"\n"))))
        return text.getvalue()


def _narrow_line(line: bytes) -> str:
    try:
        return line.decode("utf-8")
    except UnicodeDecodeError:
        return line.decode("cp1252", errors="replace")
