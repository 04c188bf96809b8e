"""Keeps a very long input from flooding a terminal, a log or a response through the error that quotes it.

Errors pass through `abridged` where they become text, so the code that raises one need not think about it.
"""

import re

WHOLE_CHARS_MAX = 512  # A word or a quotation up to this length stays whole. That is enough for any id and most paths.
BEGINNING_CHARS = 64  # what remains of a longer one
LINE_CHARS_MAX = 4_000  # A longer line has an input with spaces and without quotes, and loses its middle.
LINE_END_CHARS = 300  # what remains at each end of such a line, for the cause and for the advice

_QUOTATION = re.compile(rf"""(?<![\w\\])(['"])((?:\\.|(?!\1)[^\\\n]){{{WHOLE_CHARS_MAX + 1},}}+)\1""")
_WORD = re.compile(rf"(?<!\S)\S{{{WHOLE_CHARS_MAX + 1},}}")
_CLOSING = re.compile(r"""['"`)\]]?[:;,.]?$""")


def beginning_of(text: str, chars: int = BEGINNING_CHARS) -> str:
    """Return the text, or its first characters and an ellipsis."""
    return text if len(text) <= chars else f"{text[:chars]}..."


def abridged(message: str) -> str:
    """Return a message with only the beginning of each very long quotation or word in it."""
    if len(message) <= WHOLE_CHARS_MAX:
        return message
    message = _QUOTATION.sub(lambda found: f"{found[1]}{beginning_of(found[2])}{found[1]}", message)
    message = _WORD.sub(lambda found: beginning_of(found[0]) + _CLOSING.findall(found[0][-2:])[0], message)
    return "\n".join(map(_without_middle, message.split("\n")))


def _without_middle(line: str) -> str:
    return line if len(line) <= LINE_CHARS_MAX else f"{beginning_of(line, LINE_END_CHARS)} {line[-LINE_END_CHARS:]}"
