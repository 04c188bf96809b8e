"""Lets many clients share one command."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from raftstore.wireguard.kernel.device import AT_ONCE

T = TypeVar("T")


class Batches(Generic[T]):
    """Gathers items while the work on earlier ones is under way. So many clients need few commands."""

    def __init__(self, work: Callable[[list[T]], Awaitable[None]]) -> None:
        self._work = work
        self._items: list[T] = []  # those of the next batch
        self._lock = asyncio.Lock()
        self._next: asyncio.Task[None]
        self._unfinished = 0  # batches

    @property
    def is_busy(self) -> bool:
        """Whether the work on some item is not done yet."""
        return self._unfinished > 0

    async def add(self, item: T) -> None:
        """Return when the work on this item is done."""
        if not self._items or len(self._items) == AT_ONCE:
            self._items = []
            self._unfinished += 1
            self._next = asyncio.get_running_loop().create_task(self._run(self._items))
        self._items.append(item)
        await asyncio.shield(self._next)

    async def _run(self, items: list[T]) -> None:
        async with self._lock:
            if items is self._items:
                self._items = []  # What comes from now on belongs to another batch.
            try:
                await self._work(items)
            finally:
                self._unfinished -= 1
