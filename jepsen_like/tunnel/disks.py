"""Stalls the disks of all gateways, using the same shim as the tests with real nodes."""

import asyncio
from collections.abc import Iterable
from pathlib import Path

from jepsen_like.cluster.shim import Shim, compile_shim

STALL_MS = 3_000
# Every sync that starts in this window stalls. It covers a round of renewals, and ends before the first stall does.
TRAP_MS = 2_000


class StallingDisks:
    """The disks of the nodes whose files are in `directory`. Raises ShimError if there is no C compiler."""

    def __init__(self, directory: Path, node_ids: Iterable[str]) -> None:
        library = compile_shim(directory)
        self._shims = {node_id: Shim(library, directory / f"{node_id}.shim", directory) for node_id in node_ids}

    def enter(self, node_id: str) -> list[str]:
        """Return the prefix for a node's command line."""
        return ["env", *(f"{name}={value}" for name, value in self._shims[node_id].environment().items())]

    async def stall(self) -> None:
        """Make each node's next sync take STALL_MS, and wait until all have finished."""
        for shim in self._shims.values():
            shim.slow_syncs(STALL_MS)
        await asyncio.sleep(TRAP_MS / 1_000)
        for shim in self._shims.values():
            shim.heal_disk()
        await asyncio.sleep(STALL_MS / 1_000)

    def close(self) -> None:
        """Release the pages of the shims."""
        for shim in self._shims.values():
            shim.close()
