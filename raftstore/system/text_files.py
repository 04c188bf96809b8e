"""Reads the text files that people edit. They are UTF-8, and may have a byte order mark, CRLF or invisible spaces.

A byte that is not UTF-8 becomes a lone surrogate, because it is harmless in a comment. Only a parser knows where the
comments are, so each parser refuses values for which `is_undecodable` is true.
"""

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

SAVE_AS_UTF_8 = "Save the file as UTF-8."
NOT_UTF_8 = f"this text is not UTF-8. {SAVE_AS_UTF_8}"
UNDECODABLE = re.compile("[\udc80-\udcff]")  # what a byte that is not UTF-8 becomes

_ENCODING = "utf-8-sig"
_ERRORS = "surrogateescape"
_HAS_NUL = f"there is a NUL byte, as in UTF-16 or in a binary file. {SAVE_AS_UTF_8}"
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f]")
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
    """Yield the lines of a file that may be too large to keep in memory.

    Raises OSError as `read_file` does, and ConfigError if a line is too long or is not text.
    """
    with expanded(path).open("rb") as file:
        refuse_binary(file.peek(HEAD_BYTES), str(path))
        text = io.TextIOWrapper(file, _ENCODING, _ERRORS)
        for number, whole in enumerate(iter(lambda: text.readline(line_chars_max + 1), ""), start=1):
            line = whole.removesuffix("\n")
            if "\0" in line:
                raise ConfigError(f"{path}: line {number}: {_HAS_NUL}")
            if len(line) > line_chars_max:
                raise ConfigError(f"{path}: line {number}: it has more than {line_chars_max:,} characters.")
            yield line


def decode(data: bytes, source: str) -> str:
    """Return the text without a byte order mark and with LF line endings. Raises ConfigError if it is not text."""
    refuse_binary(data, source)
    text = as_text(data)
    if "\n" not in text:
        text = text.replace("\r", "\n")
    text = _RETURNS_AT_END.sub("", text.replace("\r\n", "\n"))
    if "\0" in text:
        raise _error_at(text.index("\0"), text, source, _HAS_NUL)
    return text


def as_text(data: bytes) -> str:
    """Return any bytes as text, without a byte order mark."""
    return data.decode(_ENCODING, _ERRORS)


def as_bytes(text: str) -> bytes:
    """Return the text as UTF-8, with any undecodable bytes as they were."""
    return text.encode(errors=_ERRORS)


def is_undecodable(text: str) -> bool:
    """Return whether this part of a file had a byte that is not UTF-8."""
    return UNDECODABLE.search(text) is not None


def refuse_undecodable(text: str, source: str) -> None:
    """Raise ConfigError if the text had a byte that is not UTF-8. The caller removes any comments first."""
    if found := UNDECODABLE.search(text):
        raise _error_at(found.start(), text, source, NOT_UTF_8)


def refuse_control_characters(text: str, source: str) -> None:
    """Raise ConfigError if the text has a control character other than a tab or a line feed."""
    if found := _CONTROL.search(text):
        raise _error_at(found.start(), text, source, f"there is an invisible {character_name(found[0])}. Delete it.")


def with_plain_spaces(text: str) -> str:
    """Clean up text copied from a web page: replace special spaces with plain ones, and remove zero-width ones."""
    return text.translate(_PLAIN_SPACES)


def character_name(character: str) -> str:
    """Describe a character that is invisible or easily mistaken for another, for use in a message."""
    return f"U+{ord(character):04X} ({unicodedata.name(character, 'a control character').lower()})"


def _error_at(position: int, text: str, source: str, problem: str) -> ConfigError:
    line = text.count("\n", 0, position) + 1
    return ConfigError(f"{source}: line {line}: {problem}")
