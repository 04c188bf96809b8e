"""Splits a wg-quick or systemd-networkd file into sections, each with its settings and the comments around it."""

import re
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from difflib import get_close_matches
from itertools import chain

from raftstore.system.text_files import NOT_UTF_8, UNDECODABLE, is_undecodable
from raftstore.wireguard.server_files.model import SERVER_SECTIONS_MAX, LineError, too_many
from raftstore.wireguard.server_files.values import Setting

DISABLED_MARK = "#[disabled]"  # PiVPN prefixes each line of a disabled peer with this.
# This precedes each line of a peer with an access list. Other programs take those lines for comments, and so do not
# serve or import the peer without its list.
RESTRICTED_MARK = "#[restricted]"
NAME_CHARS_MAX = 40  # A longer word cannot be a misspelled key.

Line = tuple[int, str]  # with its number

_ESCAPE = "\x1b"
_MARKS = re.compile(r"(?:#\s*\[(?:disabled|restricted)\]\s*)+", re.IGNORECASE)


@dataclass(repr=False)  # A comment may contain a key.
class Comments:
    """The comments that may describe a section, each with its "#"."""

    first: list[str] = field(default_factory=list)  # between the header and the first setting
    above: list[str] = field(default_factory=list)  # directly above the header
    beside: list[str] = field(default_factory=list)  # at the end of the header line
    near: list[str] = field(default_factory=list)  # further down in the section, or above it and set off by blank lines

    def __iter__(self) -> Iterator[str]:
        return chain(self.first, self.above, self.beside, self.near)

    def with_stand_in(self, character: str) -> Comments:
        """Return the comments with this character in place of each byte that is not UTF-8."""
        places = (self.first, self.above, self.beside, self.near)
        return Comments(*([UNDECODABLE.sub(character, comment) for comment in place] for place in places))


@dataclass
class Section:
    """A section header and its lines. `title` is lowercase, without brackets or spaces."""

    line: int
    title: str
    is_disabled: bool
    is_restricted: bool = False
    lines: list[Line] = field(default_factory=list, repr=False)  # without comments
    comments: Comments = field(default_factory=Comments)

    @property
    def is_commented_out(self) -> bool:
        """Whether `wg` takes its lines for comments."""
        return self.is_disabled or self.is_restricted

    def settings(self, known: Collection[str]) -> Iterator[Setting]:
        """Yield the settings. A name that is in `known` is normalized to its spelling there."""
        spellings = {name.lower(): name for name in known}
        for number, text in self.lines:
            name, equals, value = text.partition("=")
            if not equals:
                raise LineError(number, 'expected a section header, "Key = value", or a comment starting with "#".')
            name = "".join(name.split())
            yield Setting(number, spellings.get(name.lower(), name), value.strip())


def numbered(text: str) -> Iterator[Line]:
    """Yield the numbered lines, stripped of whitespace. As in `wg`, only LF ends a line."""
    return enumerate((line.strip() for line in text.split("\n")), 1)


def title_of(line: str) -> str | None:
    """Return the title if this line is a section header."""
    compact = "".join(line.partition("#")[0].split())
    return compact[1:-1].lower() if compact.startswith("[") and compact.endswith("]") else None


def guess(word: str, known: Collection[str]) -> str:
    """Return a "Did you mean" hint if the word is close to a known one. The word itself may be part of a key."""
    spellings = {name.lower(): name for name in known}
    close = get_close_matches(word[:NAME_CHARS_MAX].lower(), spellings, n=1)
    return f" Did you mean {spellings[close[0]]}?" if close else ""


def split_sections(lines: Iterable[Line]) -> list[Section]:
    """Return the sections in order. Raises LineError if anything but comments precedes the first one."""
    splitter = _Splitter()
    for number, text in lines:
        splitter.take(number, text)
    splitter.end()
    return splitter.sections


class _Splitter:
    """Assigns each comment to a section, which is only possible once the next non-comment line is known."""

    def __init__(self) -> None:
        self.sections: list[Section] = []
        self._enabled: Section | None = None  # To `wg`, a marked section is just comments and does not end this one.
        self._blocks: list[list[str]] = [[]]  # the comments since the last other line, split at blank lines

    def take(self, number: int, text: str) -> None:
        mark = _MARKS.match(text)
        text = text[mark.end() :] if mark else text
        content, sign, comment = text.partition("#")
        if is_undecodable(content):
            raise LineError(number, NOT_UTF_8)
        if _ESCAPE in content.partition("=")[0] and not mark:
            raise LineError(
                number, "the line contains a terminal color code. Copy the file itself, not terminal output."
            )
        if not text:
            self._blocks.append([])
        elif not content:
            self._blocks[-1].append(text)
        elif (title := title_of(content)) is not None:
            marks = mark[0].lower() if mark else ""
            self._begin(Section(number, title, "disabled" in marks, "restricted" in marks), sign + comment)
        elif mark is None:
            if self._enabled is None:
                advice = "Remove it, or use a WireGuard configuration file."
                raise LineError(number, f'only comments can come before [Interface], and nothing before "{{". {advice}')
            self._add(self._enabled, number, content)
        elif self.sections and self.sections[-1].is_commented_out:
            self._add(self.sections[-1], number, content)

    def end(self) -> None:
        if self.sections:
            self.sections[-1].comments.near += self._blocks[0]

    def _begin(self, section: Section, beside: str) -> None:
        if len(self.sections) == SERVER_SECTIONS_MAX:
            raise too_many(section.line, SERVER_SECTIONS_MAX, "sections")
        *earlier, section.comments.above = self._blocks
        if earlier and self.sections:
            self.sections[-1].comments.near += earlier.pop(0)
        section.comments.near = next((block for block in reversed(earlier) if block), [])
        section.comments.beside = [beside] if beside else []
        self._blocks = [[]]
        self.sections.append(section)
        if not section.is_commented_out:
            self._enabled = section

    def _add(self, section: Section, number: int, content: str) -> None:
        comments = section.comments.near if section.lines else section.comments.first
        comments += [comment for block in self._blocks for comment in block]
        self._blocks = [[]]
        section.lines.append((number, content))
