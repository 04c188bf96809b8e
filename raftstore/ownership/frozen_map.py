"""An immutable mapping from which modified versions can be derived without copying all entries."""

from collections.abc import ItemsView, Iterable, Iterator, KeysView, Mapping, ValuesView
from typing import overload

Change = tuple[str, bytes | None]  # None removes the name.

RECENT_CHANGES_MAX = 128  # After this many changes all entries are copied once, which keeps the amortized cost low.


class FrozenMap(Mapping[str, bytes]):
    """Shares a base dictionary with related versions, and stores its own recent changes separately.

    It iterates in the same order as a dictionary that went through the same changes, because the checksum of the
    replicated state depends on the order. It is thread-safe.
    """

    __slots__ = ("_base", "_changes", "_length", "_recent", "_whole")

    def __init__(self, entries: Mapping[str, bytes] | None = None) -> None:
        self._base = dict(entries or {})
        self._changes: tuple[Change, ...] = ()
        self._recent: dict[str, bytes | None] = {}  # the last of `_changes` for each name
        self._length = len(self._base)
        self._whole: dict[str, bytes] | None = self._base  # built the first time all entries are needed

    def changed(self, changes: Iterable[Change]) -> FrozenMap:
        """Return a new mapping with these changes applied in order."""
        new = FrozenMap()
        new._whole = None
        new._length = self._length
        if len(self._changes) >= RECENT_CHANGES_MAX:
            new._base = self._as_dict()
        else:
            new._base = self._base
            new._changes = self._changes
            new._recent = self._recent.copy()
        added = tuple(changes)
        for name, value in added:
            new._length += (value is not None) - (name in new)
            new._recent[name] = value
        new._changes += added
        return new

    def _as_dict(self) -> dict[str, bytes]:
        if self._whole is None:
            whole = self._base.copy()
            for name, value in self._changes:
                if value is None:
                    whole.pop(name, None)
                else:
                    whole[name] = value
            self._whole = whole
        return self._whole

    @overload
    def get(self, name: str, /) -> bytes | None: ...

    @overload
    def get[T](self, name: str, /, default: T) -> bytes | T: ...

    def get(self, name: str, /, default: object = None) -> object:
        value = self._recent[name] if name in self._recent else self._base.get(name)
        return default if value is None else value

    def __getitem__(self, name: str) -> bytes:
        value = self.get(name)
        if value is None:
            raise KeyError(name)
        return value

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self.get(name) is not None

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[str]:
        return iter(self._as_dict())

    def keys(self) -> KeysView[str]:
        return self._as_dict().keys()

    def values(self) -> ValuesView[bytes]:
        return self._as_dict().values()

    def items(self) -> ItemsView[str, bytes]:
        return self._as_dict().items()

    def __repr__(self) -> str:
        return repr(self._as_dict())

    # Programs may rely on these, because a dictionary's read-only view has them too.
    def copy(self) -> dict[str, bytes]:
        """Return a dictionary with the same entries."""
        return self._as_dict().copy()

    def __or__[T](self, other: Mapping[str, T]) -> dict[str, bytes | T]:
        return {**self._as_dict(), **other}

    def __ror__[T](self, other: Mapping[str, T]) -> dict[str, bytes | T]:
        return {**other, **self._as_dict()}

    def __reversed__(self) -> Iterator[str]:
        return reversed(self._as_dict())


def with_changes(entries: Mapping[str, bytes], changes: Iterable[Change]) -> FrozenMap:
    """Return these entries with the changes applied. They are copied only if they are not a `FrozenMap`."""
    return (entries if isinstance(entries, FrozenMap) else FrozenMap(entries)).changed(changes)
