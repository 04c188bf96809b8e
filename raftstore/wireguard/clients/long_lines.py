"""Splits a list across several lines of a `wg-quick` file, because its parse time is quadratic in the line length."""

from collections.abc import Iterable, Iterator

LINE_CHARS_MAX = 256  # The longest line of addresses in a wg-quick file. A longer list is split across lines.


def list_lines(start: str, items: Iterable[object], separator: str = ", ", end: str = "") -> Iterator[str]:
    """Yield lines with some of the items between `start` and `end`. An empty list yields no lines."""
    room = LINE_CHARS_MAX - len(start) - len(end)
    listed = ""
    for item in map(str, items):
        if listed and len(listed) + len(separator) + len(item) > room:
            yield start + listed + end
            listed = ""
        listed += separator + item if listed else item
    if listed:
        yield start + listed + end
