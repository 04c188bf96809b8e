"""Finds out whether a program still references a handle. Workers use this module too, so it must not import the node.

A weak reference cannot tell, because the host keeps each handle for its `on_release`. The reference count can, and
costs nothing until someone asks. Whatever else holds the handle, such as a call in progress or garbage that has not
been collected, only makes it count as referenced for longer.
"""

import sys
from types import SimpleNamespace
from typing import Protocol


class Keeper(Protocol):
    """The one object through which a host keeps a live handle."""

    @property
    def handle(self) -> object: ...


def _count(keeper: Keeper) -> int:
    return sys.getrefcount(keeper.handle)


_ONLY_KEPT = _count(SimpleNamespace(handle=object()))  # measured, because it differs between interpreters


def is_referenced_elsewhere(keeper: Keeper) -> bool:
    """Return whether anything but the keeper references its handle. The caller must not have it in a variable."""
    return _count(keeper) > _ONLY_KEPT
