"""An idle event loop in a separate process. It is a baseline, not a system under test.

How late its timer fires shows what the machine alone does to a loop while other processes compete for its CPUs.
"""

from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.targets.raftstore_scale import LoopMonitor


class IdleLoop:
    """Handles only `watch` and `watched`."""

    def __init__(self) -> None:
        self._monitor = LoopMonitor()

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass

    async def watch(self) -> dict[str, Any]:
        """Start measuring event loop lag."""
        self._monitor.begin()
        return {}

    async def watched(self) -> dict[str, Any]:
        """Return the lag measured since `watch`."""
        return self._monitor.take()


def target(_given: Mapping[str, Any]) -> IdleLoop:
    return IdleLoop()
