"""Keeps keys out of messages and labels. A key may stand anywhere: in a comment, a command or a damaged line."""

from __future__ import annotations

import re

HIDDEN = "(hidden)"
SHOWN_CHARS_MAX = 2_000  # of one wrong value in a message
KEY_CHARS = 42  # A key has 43 characters before its "=", and one of them may have got lost.
PIECE_CHARS = 28  # From this length on, text with as many capitals as base64 has counts as a piece of a key.

_BASE64 = re.compile(rf"[A-Za-z0-9+/]{{{PIECE_CHARS},}}=?")
_LONG_WORD = re.compile(r"[A-Za-z0-9+/]{12,}=?")


def holds_key(text: str) -> bool:
    """Return whether the text may contain a key, or most of one."""
    return any(map(_is_like_key, _BASE64.findall(text)))


def shown(text: str) -> str:
    """Return free text of the file, such as a command, as a message may show it. Nothing is cut off."""
    return _visible(_BASE64.sub(lambda found: HIDDEN if _is_like_key(found[0]) else found[0], text))


def shown_value(text: str) -> str:
    """Return a wrong value as a message may show it. No right one has a long word, so each of those is hidden."""
    text = _LONG_WORD.sub(HIDDEN, text)
    return f'"{_visible(text[:SHOWN_CHARS_MAX])}{"..." if len(text) > SHOWN_CHARS_MAX else ""}"'


def _visible(text: str) -> str:
    """Escape more than a label needs, because an invisible character may be the very mistake."""
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def _is_like_key(word: str) -> bool:
    capitals = sum(map(str.isupper, word))
    small_letters = sum(map(str.islower, word))
    return len(word) >= KEY_CHARS or min(capitals, small_letters) >= len(word) / 4
