"""Bounds how many handshakes a node begins at once.

The number of connections grows with the square of a cluster's size. When a large one starts on busy machines, hundreds
of handshakes would share the CPUs, time out together, and start again without end. A probe needs no turn, because the
dial that has caused it has one.
"""

from asyncio import Semaphore
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext

# How many dials may be in their handshakes in the whole cluster. Each node of `cluster.conf` has an equal share, and
# its other dials wait their turn. With up to eight nodes none waits.
CLUSTER_DIALS_MAX = 64
NODE_DIALS_MIN = 2  # the share of a node in the largest clusters


class DialTurns:
    """The turns of one node's dialers. Peers that were silent last time never take all, because they may be hung."""

    def __init__(self, nodes: int) -> None:
        share = max(NODE_DIALS_MIN, CLUSTER_DIALS_MAX // nodes)
        self._all = Semaphore(share)
        self._of_silent = Semaphore(share - 1)

    def must_wait(self, was_silent: bool) -> bool:
        """Return whether `take` would wait now."""
        return self._all.locked() or (was_silent and self._of_silent.locked())

    @asynccontextmanager
    async def take(self, was_silent: bool) -> AsyncIterator[None]:
        """Wait for a turn, and hold it. Turns are given in order, and the timeouts of a handshake end each."""
        async with self._of_silent if was_silent else nullcontext(), self._all:
            yield
