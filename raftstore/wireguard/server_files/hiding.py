"""Keeps keys out of messages and labels. A key can appear anywhere: in a comment, a command or a malformed line."""

import re

HIDDEN = "(hidden)"
SHOWN_CHARS_MAX = 2_000  # of one invalid value in a message
KEY_CHARS = 42  # A key has 43 characters before its "=", and one of them may be missing.
PIECE_CHARS = 28  # From this length on, text with the case mix of base64 counts as a fragment of a key.

_BASE64 = re.compile(rf"[A-Za-z0-9+/]{{{PIECE_CHARS},}}=?")
_LONG_WORD = re.compile(r"[A-Za-z0-9+/]{12,}=?")


def holds_key(text: str) -> bool:
    """Return whether the text may contain a key, or most of one."""
    return any(map(_is_like_key, _BASE64.findall(text)))


def shown(text: str) -> str:
    """Return free text from the file, such as a command, in a form that is safe to show. It is not truncated."""
    return _visible(_BASE64.sub(lambda found: HIDDEN if _is_like_key(found[0]) else found[0], text))


def shown_value(text: str) -> str:
    """Return an invalid value in a form that is safe to show. Valid values have no long words, so all are hidden."""
    text = _LONG_WORD.sub(HIDDEN, text)
    return f'"{_visible(text[:SHOWN_CHARS_MAX])}{"..." if len(text) > SHOWN_CHARS_MAX else ""}"'


def _visible(text: str) -> str:
    """Escape more than a label needs, because an invisible character may be the actual mistake."""
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def _is_like_key(word: str) -> bool:
    capitals = sum(map(str.isupper, word))
    small_letters = sum(map(str.islower, word))
    return len(word) >= KEY_CHARS or min(capitals, small_letters) >= len(word) / 4
