"""Numbers in the words of messages for people."""

from __future__ import annotations


def duration(ms: int | None) -> str:
    """A number of milliseconds in a unit that is easy to read."""
    if ms is None:
        return "-"
    if ms < 10_000:
        return f"{ms} ms"
    seconds = ms // 1000
    for unit, size in (("d", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.1f} {unit}".replace(".0 ", " ")
    return f"{seconds} s"


def sessions_wait(count: int) -> str:
    """Say in good grammar that so many sessions wait."""
    return "1 session waits" if count == 1 else f"{count} sessions wait"
