"""Prepares the text of a `cluster.conf` for `tomllib`, which is strict, has no limits, and reports no line numbers.

Outside quotes and comments, this undoes what a web page or a word processor does to text. It changes only what is
invalid TOML, so a valid file keeps its meaning.
"""

import re
from typing import NamedTuple

from raftstore.errors import ConfigError
from raftstore.system.text_files import DOUBLE_QUOTES, NOT_UTF_8, QUOTES, SINGLE_QUOTES, UNDECODABLE, with_plain_spaces

# Keys, values and punctuation marks in `cluster.conf`. More raise ConfigError, because tomllib needs time and memory
# that grow quadratically with the parts of a key, and Python rejects very long numbers.
CONFIG_WORDS_MAX = 50_000
CONFIG_DEPTH_MAX = 16  # parts of one dotted key, and nested brackets
CONFIG_WORD_CHARS_MAX = 200  # of a key or number without quotes
CONFIG_TEXT_CHARS_MAX = 4_096  # of a quoted string; Linux allows no longer path

_TOKEN = re.compile(
    rf"""
      (?P<comment> \#[^\n]* )
    | (?P<quoted> "{{3}} [^"\\]* (?: (?: \\. | "(?!"") ) [^"\\]* )* "{{3,5}}
                | '{{3}} .*? '{{3,5}}
                | "(?!"") [^"\\\n]* (?: \\[^\n] [^"\\\n]* )* "
                | '(?!'') [^'\n]* ' )
    | (?P<typographic> [{DOUBLE_QUOTES}](?!"") [^{DOUBLE_QUOTES}\\\n]* [{DOUBLE_QUOTES}]
                     | [{SINGLE_QUOTES}](?!'') [^{SINGLE_QUOTES}\n]* [{SINGLE_QUOTES}] )
    | (?P<unclosed> [{QUOTES}] )
    | (?P<sign> [\[\]{{}}=,\n] )
    | (?P<bare> [^\#{QUOTES}\[\]{{}}=,\n]+ )
    """,
    re.VERBOSE | re.DOTALL,
)


class Statement(NamedTuple):
    """The heading of a table, or a key with its value. `text` has no comments."""

    first_line: int
    last_line: int
    text: str

    @property
    def is_heading(self) -> bool:
        """Whether this is a table header."""
        return self.text.startswith("[")


def plain_toml(text: str, source: str) -> tuple[str, list[Statement]]:
    """Return the text for `tomllib`, with the same lines, and its statements.

    Raises ConfigError beyond a limit, and if anything but a comment is not UTF-8.
    """
    scanner = _Scanner(source)
    plain = "".join(map(scanner.take, _TOKEN.finditer(f"{text}\n")))
    scanner.finish()
    return plain, scanner.statements


class _Scanner:
    def __init__(self, source: str) -> None:
        self.statements: list[Statement] = []
        self._source = source
        self._line = 1
        self._words = 0
        self._dots = 0  # since the last punctuation
        self._brackets: list[int] = []  # the lines of those that are open
        self._pieces: list[str] = []  # of the current statement
        self._first_line = 1

    def take(self, token: re.Match[str]) -> str:
        """Return the token's replacement in the plain text."""
        text = token[0]
        match token.lastgroup:
            case "comment":
                return text
            case _ if undecodable := UNDECODABLE.search(text):
                self._line += text.count("\n", 0, undecodable.start())
                raise self._error(NOT_UTF_8)
            case "unclosed":
                raise self._error("a quote is not closed. Put strings between two straight quotes.")
            case "quoted":
                self._check_quoted(text)
            case "typographic":
                quote = '"' if text[0] in DOUBLE_QUOTES else "'"
                text = f"{quote}{text[1:-1]}{quote}"
                self._check_quoted(text)
            case "bare":
                text = with_plain_spaces(text)
                self._check_bare(text.strip())
            case _:
                self._follow_sign(text)
        self._add(text)
        return text

    def finish(self) -> None:
        if self._brackets:
            self._line = self._brackets[0]
            raise self._error("a bracket is not closed. Add the missing one.")

    def _check_quoted(self, text: str) -> None:
        if self._pieces and self._pieces[-1][-1] in QUOTES:
            raise self._error("two strings follow each other. Is a comma missing, or is there an extra quote?")
        if len(text) > CONFIG_TEXT_CHARS_MAX + len('""'):
            raise self._beyond(f"a string has more than {CONFIG_TEXT_CHARS_MAX:,} characters")

    def _check_bare(self, text: str) -> None:
        self._dots += text.count(".")
        self._words += text.count(".")
        if self._dots >= CONFIG_DEPTH_MAX:
            raise self._beyond(f"a key has more than {CONFIG_DEPTH_MAX} parts")
        if len(text) > CONFIG_WORD_CHARS_MAX:
            raise self._beyond(f"a key or a number has more than {CONFIG_WORD_CHARS_MAX} characters")

    def _follow_sign(self, sign: str) -> None:
        self._dots = 0
        if sign in "[{":
            self._brackets.append(self._line)
            if len(self._brackets) > CONFIG_DEPTH_MAX:
                raise self._beyond(f"more than {CONFIG_DEPTH_MAX} brackets are open")
        elif sign in "]}" and self._brackets:
            self._brackets.pop()

    def _add(self, text: str) -> None:
        if text.strip():
            self._words += 1
            if self._words > CONFIG_WORDS_MAX:
                raise self._beyond(f"the file has more than {CONFIG_WORDS_MAX:,} tokens")
            if not self._pieces:
                self._first_line = self._line
            self._pieces.append(text)
        elif text == "\n" and self._pieces and not self._brackets:
            self.statements.append(Statement(self._first_line, self._line, "".join(self._pieces).strip()))
            self._pieces = []
        self._line += text.count("\n")

    def _beyond(self, limit: str) -> ConfigError:
        return self._error(f"{limit}. Is it really a cluster.conf?")

    def _error(self, text: str) -> ConfigError:
        return ConfigError(f"{self._source}: line {self._line}: {text}")
