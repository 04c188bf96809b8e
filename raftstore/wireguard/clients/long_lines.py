"""Spreads a list over several lines of a file for `wg-quick`, whose time for a line grows with its length squared."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

LINE_CHARS_MAX = 256  # of a line that lists addresses in a file for wg-quick. A longer list takes several lines.


def list_lines(start: str, items: Iterable[object], separator: str = ", ", end: str = "") -> Iterator[str]:
    """Yield lines that each have some of the items between `start` and `end`. No items give no line."""
    room = LINE_CHARS_MAX - len(start) - len(end)
    listed = ""
    for item in map(str, items):
        if listed and len(listed) + len(separator) + len(item) > room:
            yield start + listed + end
            listed = ""
        listed += separator + item if listed else item
    if listed:
        yield start + listed + end
