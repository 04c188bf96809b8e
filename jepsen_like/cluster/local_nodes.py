"""The nodes beside which `workers` runs its workers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from jepsen_like.cluster.cluster import ClusterError
from jepsen_like.cluster.programs import with_defect
from raftstore import RaftstoreError
from raftstore.testing.processes import LocalProcesses


class LocalNodes(LocalProcesses):
    """Processes of `raftstore run` that take over from each other, and may have a planted defect."""

    def __init__(self, nodes: Sequence[str], directory: Path, timing_ms: Mapping[str, int], defect: str | None) -> None:
        super().__init__(nodes, directory=directory, takeover="auto", timing=timing_ms)
        self._defect = defect

    def program(self) -> list[str]:
        return with_defect(super().program(), self._defect)

    async def cut_off(self, node: str) -> None:
        """Cut a node off from all others. Its workers still reach it."""
        await self._isolate(node, [other for other in self.node_ids if other != node])

    async def heal(self, node: str) -> None:
        """Undo `cut_off`."""
        await self._isolate(node, [])

    async def _isolate(self, node: str, peers: list[str]) -> None:
        async with self.client(node) as client:
            try:
                await client.isolate(peers)
            except RaftstoreError as problem:
                raise ClusterError(f"the partition of {node} could not be changed: {problem}") from None
