"""An event loop that has nothing to do, in a process of its own. It is no system to compare.

How late its timer fires shows what the machine alone does to a loop while other processes want its processors.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.targets.raftstore_scale import LoopMonitor


class IdleLoop:
    """Answers nothing but `watch` and `watched`."""

    def __init__(self) -> None:
        self._monitor = LoopMonitor()

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def watch(self) -> dict[str, Any]:
        """Begin to watch how late the loop turns."""
        self._monitor.begin()
        return {}

    async def watched(self) -> dict[str, Any]:
        """Return what was seen since then."""
        return self._monitor.take()


def target(_given: Mapping[str, Any]) -> IdleLoop:
    return IdleLoop()
