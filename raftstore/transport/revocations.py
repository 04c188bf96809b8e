"""Reads the `revoked` file, which may also be edited by hand. It controls access, so it fails closed.

A line has a name, and may have a time such as 2026-12-22T10:00:00Z. Anything after a "#" is ignored. Any other line is
*unclear*: it is reported, and every name in it is refused until the line is fixed.

Only comments may be in another encoding than UTF-8. Otherwise no node starts with the file, and no command uses it.
`reloaded` says what a running node does.

A time starts with its date, and is in UTC unless it has a zone. "yesterday" or "2h" would shift each time the file is
read.

To undo a line, delete it on each machine that has it. The command line relies on its own file alone, because it would
have to trust a node to learn more.
"""

import heapq
import re
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from math import ceil, inf
from pathlib import Path

from raftstore.errors import ConfigError, TransportError
from raftstore.members.revoked_names import beyond, latest, time_text
from raftstore.system.file_owners import why_unreadable
from raftstore.system.foreign_links import open_input
from raftstore.system.saved_text import SavedText
from raftstore.system.text_files import (
    as_text,
    decode,
    expanded,
    refuse_control_characters,
    refuse_undecodable,
    with_plain_spaces,
)
from raftstore.system.times import ABBREVIATIONS, parse_time

# A node does not start with a larger `revoked` file. A running node keeps its previous list.
REVOKED_BYTES_MAX = 4 * 1024 * 1024
# A running node reads a longer list in a thread, and keeps the previous one until then. Megabytes of unclear lines take
# a minute or more.
REVOKED_AT_ONCE_BYTES_MAX = 2 * 1024
REVOKED_SHOWN_MAX = 20  # how many names and unclear lines a message or the status shows

_NAME = re.compile(r"[A-Za-z0-9._@-]{1,64}")
_FILE_ENDING = re.compile(r"\.(pem|key|crt)\Z")
_TIME_WORDS_MAX = 5  # as in "2026-12-22 at 10:00 pm UTC"
_AS_WRITTEN = re.compile(r"2\d{3}-\d\d-\d\dT\d\d:\d\d:\d\dZ")  # by `raftstore cert revoke`
_DAY = re.compile(r"(?=.{,64}\Z)\d{4}(?:[-/.]\d\d?[-/.]\d|-?W\d|\d{4}(?!\d))")
_ZONE = re.compile(
    r"(?:[:T ]\d[\d:.,]{1,20} ?(?:UTC|GMT)?[-+][\d:]{1,8}|/[A-Za-z_-]{1,32}|(?P<letters>[A-Za-z]{1,5}))\Z"
)
_ZONES = {"Z", "UTC", "GMT", *(name for names in ABBREVIATIONS.values() for name in names)}
_NUMBER = re.compile(r"[-+(]?\d")
_NOT_ASCII_TEXT = re.compile(r"[^!-~\r\n]")


@dataclass
class Revocations:
    """The content of the list. A certificate is refused if its `notBefore` is `before` the time for its name."""

    before: dict[str, float] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)  # Each names the file, the line and the cause.
    first_names: list[str] = field(default_factory=list)  # sorted, so that no status has to sort all names
    latest: dict[str, float] = field(default_factory=dict)  # likewise

    def refuse(self, name: str, before: float) -> None:
        """Refuse the certificates of this name up to that time. If there are several, the latest wins."""
        self.before[name] = max(before, self.before.get(name, 0))

    def shown_names(self, also: Collection[str] = ()) -> list[str]:
        """Return the names together with those of `also`, shortened for a message."""
        others = [name for name in also if name not in self.before]
        return _shortened(sorted([*self.first_names, *others]), len(self.before) + len(others))

    def shown_times(self, also: Mapping[str, int]) -> dict[str, int | None]:
        """Return the latest entries together with those of `also`, for the status. None stands for no time."""
        both = latest({**self.latest, **beyond(also, self.latest)})
        return {name: None if before == inf else ceil(before) for name, before in both.items()}

    def shown_problems(self) -> list[str]:
        """Return the problems, shortened for a message."""
        return _shortened(self.problems, len(self.problems))


def shown_names(names: Collection[str]) -> list[str]:
    """Return the names in alphabetical order. After REVOKED_SHOWN_MAX, the rest are only counted."""
    return _shortened(sorted(names), len(names))


def why_revoked(name: str, start: float, before: float, renewal: str) -> str:
    """Explain why a certificate is refused, to follow "is revoked: ". `renewal` is the command that issues a new one.

    Only `notBefore` tells certificates apart. Some CAs backdate it, so that even a new certificate is refused.
    """
    if before == inf:
        return f"the file `revoked` refuses all certificates of {name} (give its line a time, or delete it)"
    return (
        f"it starts at {time_text(start)}, and those that start before {time_text(before)} are refused ('{renewal}' "
        "issues a new one; if your own CA backdates certificates, issue it again later)"
    )


def revoked_path(ca_path: str | Path) -> Path:
    """Return the path of the revocation list, which is next to the CA certificate."""
    return expanded(ca_path).with_name("revoked")


def read_revocations(ca_path: str | Path) -> Revocations:
    """Read the list. It is empty if there is no file. Raises TransportError if there is one that cannot be read."""
    path = revoked_path(ca_path)
    return revocations_in(bytes_of_list(path), path)


def revocations_in(data: bytes, path: Path) -> Revocations:
    """Parse the bytes of a list. `path` is for messages. Raises TransportError if they cannot be decoded."""
    found = Revocations()
    _take_lines(found, lines_in(data, path), path)
    return found


def reloaded(data: bytes, path: Path, previous: Revocations) -> Revocations:
    """Parse the bytes of a list for a running node, which must not stop because a file was saved badly.

    If they cannot be decoded, nothing is undone. But the previous list is not enough, because the file was probably
    saved to revoke another name. So whatever is legible in it is refused as well, as in an unclear line.
    """
    try:
        return revocations_in(data, path)
    except TransportError as problem:
        found = Revocations(previous.before.copy())
        _take_lines(found, _legible_lines(as_text(data)), path)
        found.problems = [f"{problem} Until then no revocation is undone, and the node cannot restart."]
        return found


def lines_in(data: bytes, source: str | Path) -> list[str]:
    """Return the lines of a list. Raises TransportError if anything but a comment cannot be decoded."""
    try:
        lines = decode(data, str(source)).splitlines()
        without_comments = "\n".join(line.partition("#")[0] for line in lines)
        refuse_undecodable(without_comments, str(source))
        refuse_control_characters(without_comments, str(source))
    except ConfigError as problem:
        raise TransportError(str(problem)) from None
    return lines


def read_lines_of_list(ca_path: str | Path) -> list[str]:
    """Return the lines of the list. Raises TransportError as `read_revocations` does."""
    path = revoked_path(ca_path)
    return lines_in(bytes_of_list(path), path)


def with_lines(ca_path: str | Path, lines: list[str]) -> bytes:
    """Return the file with more lines. Raises TransportError as `read_revocations` does."""
    path = revoked_path(ca_path)
    data = bytes_of_list(path)
    lines_in(data, path)  # A line would not count in a file that cannot be decoded.
    return SavedText(data).with_lines(lines)


def bytes_of_list(path: Path) -> bytes:
    """Return the content of the file, which may be missing. Raises TransportError if it cannot be read."""
    try:
        with open_input(path) as file:
            data = file.read(REVOKED_BYTES_MAX + 1)
    except FileNotFoundError:
        return b""
    except OSError as problem:
        raise TransportError(f"{path}: this list cannot be read: {why_unreadable(path, problem)}") from None
    if len(data) > REVOKED_BYTES_MAX:
        raise TransportError(f"{path}: this list cannot be read: it is larger than {REVOKED_BYTES_MAX:,} bytes")
    return data


def _legible_lines(text: str) -> list[str]:
    """Return the lines without what is invisible, and with a space for any other character that no name can have."""
    return _NOT_ASCII_TEXT.sub(" ", with_plain_spaces(text).replace("\0", "")).splitlines()


def _take_lines(found: Revocations, lines: list[str], path: Path) -> None:
    for number, line in enumerate(map(with_plain_spaces, lines), start=1):
        if (words := line.partition("#")[0].split()) and (cause := _take_line(found, words)):
            found.problems.append(f"{path}: line {number}: {cause}")
    found.first_names = heapq.nsmallest(REVOKED_SHOWN_MAX, found.before)
    found.latest = latest(found.before)


def _take_line(found: Revocations, words: list[str]) -> str | None:
    """Revoke the names in the line. Returns what is unclear about it, or None."""
    first, *others = words
    before, rest = _split_time(others)
    if _NAME.fullmatch(first) and not rest:
        found.refuse(first, before)
        meant = _FILE_ENDING.sub("", first if before < inf else first.lower())
        if meant in (first, ""):
            return None
        found.refuse(meant, before)
        return f"{first} may mean {meant}, so both are refused. Write the certificate's exact name, and a time"
    for name in _names_in(first):
        found.refuse(name, before)
    for name in _names_in(" ".join(rest)):
        found.refuse(name, inf)
    return "this is not one name and a time such as 2026-12-22T10:00:00Z, so each name in the line is refused"


def _split_time(words: list[str]) -> tuple[float, list[str]]:
    """Return the time that the words start with, and the remaining words. Without one, the time is infinity.

    Other words may be a part of the time that was not understood, as in "2026-12-22 10.30" or "10:30 PST". The time may
    then be later than it seems, so it counts only if it ends with a zone, and no number follows.
    """
    if len(words) == 1 and _AS_WRITTEN.fullmatch(words[0]):
        with suppress(ValueError):  # This is many times faster.
            return datetime.fromisoformat(words[0]).timestamp(), []
    if not words or not _DAY.match(words[0]):
        return inf, words
    for count in range(min(len(words), _TIME_WORDS_MAX), 0, -1):
        text = " ".join(words[:count])
        rest = words[count:]
        if _has_zone(text) and (moment := _moment(text)) is not None:
            return inf if rest and _NUMBER.match(rest[0]) else moment, rest
        for with_zone in (f"{text} UTC", f"{text} 00:00 UTC"):
            if (moment := _moment(with_zone)) is not None:
                return inf if rest else moment, rest
    return inf, words


def _has_zone(text: str) -> bool:
    """Whether the time ends in a zone that means the same on every machine. CST, for example, does not."""
    zone = _ZONE.search(text)
    return zone is not None and (zone["letters"] is None or zone["letters"].upper() in _ZONES)


def _moment(text: str) -> float | None:
    try:
        moment_ms = parse_time(text, now_ms=0)
    except ValueError:
        return None
    return moment_ms / 1000 if moment_ms >= 0 else None  # A duration would count back from 0.


def _names_in(text: str) -> Iterator[str]:
    """Yield each name that the text may mean. `findall` would block all threads for as long as a long line takes."""
    for written in _NAME.finditer(text):
        bare = _FILE_ENDING.sub("", written[0].strip(".-"))
        yield from filter(None, (written[0], bare, bare.lower()))


def _shortened(texts: list[str], count: int) -> list[str]:
    more = count - REVOKED_SHOWN_MAX
    return texts[:REVOKED_SHOWN_MAX] + [f"and {more} more"] * (more > 0)
