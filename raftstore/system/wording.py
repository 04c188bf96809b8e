"""Numbers with their nouns, in good grammar."""

from __future__ import annotations


def counted(count: int, singular: str, plural: str | None = None) -> str:
    """Return such as "1 session" or "2 sessions". Give `plural` if adding an s is not enough, as with a verb."""
    return f"{count} {singular if count == 1 else plural or singular + 's'}"
