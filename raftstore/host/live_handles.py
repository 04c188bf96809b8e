"""`host.handles`. Workers use this module too, so it must not import the node.

It reads the host's own index, so it adds no reference to a handle (references.py), and nothing has to keep it current.
Another thread changes that index, so each method reads it in one atomic step.
"""

from collections.abc import ItemsView, Iterator, Mapping, ValuesView
from typing import Protocol, cast

from raftstore.host.handle import BaseHandle


class Keeper(Protocol):
    """The object through which a host keeps a handle."""

    @property
    def handle(self) -> BaseHandle: ...


class LiveHandles[H: BaseHandle](Mapping[str, H]):
    """The live handles that a host has given to its program, by session id. Any thread may use it."""

    def __init__(self, keepers: Mapping[str, Keeper]) -> None:
        self._keepers = keepers

    def __getitem__(self, session_id: str) -> H:
        keeper = self._keepers.get(session_id)
        if keeper is None or not _is_shown(keeper):
            raise KeyError(session_id)
        return cast("H", keeper.handle)

    def __iter__(self) -> Iterator[str]:
        return (keeper.handle.session_id for keeper in self._shown())

    def __len__(self) -> int:
        return sum(1 for _ in self._shown())

    def __bool__(self) -> bool:
        return any(self._shown())

    def __repr__(self) -> str:
        return repr(self._snapshot())

    def items(self) -> ItemsView[str, H]:
        """The inherited method would look each id up again, and fail if its handle has ended meanwhile."""
        return self._snapshot().items()

    def values(self) -> ValuesView[H]:
        return self._snapshot().values()

    def _snapshot(self) -> dict[str, H]:
        return {keeper.handle.session_id: cast("H", keeper.handle) for keeper in self._shown()}

    def _shown(self) -> Iterator[Keeper]:
        return filter(_is_shown, list(self._keepers.values()))


def _is_shown(keeper: Keeper) -> bool:
    """A handle that the program has not been given may get no `on_release`, so the program must not serve it."""
    return keeper.handle._is_given and bool(keeper.handle)
