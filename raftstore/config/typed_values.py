"""Input handling that all commands and procedures share: lists, empty values and errors.

`pasted_addresses.py` reads hosts, endpoints and networks. `raftstore.system` has the readers of times and durations.
"""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from raftstore.errors import InvalidArgument
from raftstore.system.text_files import with_plain_spaces

IS_EMPTY = "is empty. If it comes from a variable, check that the variable is set."


def split_list(text: str) -> list[str]:
    """Return the items of a list separated by commas or whitespace. "10.0.0.0 / 24" is one item."""
    return re.sub(r" ?/ ?", "/", " ".join(with_plain_spaces(text).split())).replace(",", " ").split()


def read_list(field: str, given: str | Iterable[str], *, may_be_empty: bool = False) -> tuple[str, ...]:
    """Return the items of one or more strings, each of which may be a list.

    Raises InvalidArgument for a string without any item, unless it `may_be_empty`.
    """
    texts = [given] if isinstance(given, str) or not isinstance(given, Iterable) else given
    items: list[str] = []
    for text in texts:
        if not isinstance(text, str):
            raise InvalidArgument(field, f"must be a string or a list of strings, not {type(text).__name__}")
        found = split_list(text)
        if not found and not may_be_empty:
            raise InvalidArgument(field, IS_EMPTY)
        items += found
    return tuple(items)


def is_empty(value: object) -> bool:
    """Return whether this is a string of only whitespace, which is what an unset variable gives."""
    return isinstance(value, str) and not with_plain_spaces(value).strip()


def refuse_empty(**arguments: object) -> None:
    """Raise InvalidArgument for an empty string, which would otherwise count as not given."""
    for field, value in arguments.items():
        if is_empty(value):
            raise InvalidArgument(field, IS_EMPTY)


@contextmanager
def reading(field: str) -> Iterator[None]:
    """Turn the ValueError of a reader into InvalidArgument for this field."""
    try:
        yield
    except InvalidArgument:
        raise
    except ValueError as problem:
        raise InvalidArgument(field, str(problem)) from None
