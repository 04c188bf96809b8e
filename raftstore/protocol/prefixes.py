"""The ids that begin with a prefix are adjacent in a listing. This finds the place where they start."""

from raftstore.protocol.ops import ID_CHARS_MAX, Word

PREFIX = Word("prefix", optional=True)
_AFTER = Word("after", optional=True)
_FIRST_CHAR, _LAST_CHAR = "!", "~"  # of those that an id may contain


def check_page(after: str | None, prefix: str | None) -> None:
    """Raise InvalidArgument unless `after` can be an id, and an id can begin with `prefix`."""
    _AFTER.validate(after)
    if prefix != "":
        PREFIX.validate(prefix)


def id_before(prefix: str) -> str | None:
    """Return the greatest possible id that sorts before all ids with this prefix, or None if there is none."""
    stem, last = prefix[:-1], prefix[-1]
    if last == _FIRST_CHAR:
        return stem or None
    return (stem + chr(ord(last) - 1)).ljust(ID_CHARS_MAX, _LAST_CHAR)


def start_of_page(after: str | None, prefix: str | None) -> str | None:
    """Return the id after which a page begins. Raises InvalidArgument if no id can have this prefix."""
    if prefix is None or prefix == "":
        return after
    PREFIX.validate(prefix)
    return max(after or "", id_before(prefix) or "") or None
