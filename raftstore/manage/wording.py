"""Numbers in the words of messages for people."""

from __future__ import annotations


def sessions_wait(count: int) -> str:
    """Say in good grammar that so many sessions wait."""
    return "1 session waits" if count == 1 else f"{count} sessions wait"


def byte_size(count: int | None) -> str:
    """A number of bytes in a unit that is easy to read."""
    if count is None:
        return "-"
    for unit, size in (("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)):
        if count >= size:
            return f"{count / size:.{1 if count < 100 * size else 0}f} {unit}"
    return f"{count} B"
