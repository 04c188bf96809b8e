"""Nodes of `raftstore run` on loopback: those beside which `workers` runs its workers, and sticky ones."""

from pathlib import Path
from typing import Any

from jepsen_like.cluster.cluster import ClusterError, about_exit
from jepsen_like.cluster.programs import with_defect
from raftstore import RaftstoreError
from raftstore.testing.files import Nodes
from raftstore.testing.processes import LocalProcesses, NodeFailed


class PlantedProcesses(LocalProcesses):
    """Processes of `raftstore run` that have the planted `defect`, if there is one."""

    def __init__(self, nodes: Nodes, directory: Path, defect: str | None, **settings: Any) -> None:
        super().__init__(nodes, directory=directory, **settings)
        self._defect = defect

    def program(self) -> list[str]:
        return with_defect(super().program(), self._defect)

    def exits(self) -> list[str]:
        """Describe each node that has exited without being told to."""
        gone = (node for node, child in self.processes.items() if not child.is_running and not child.is_told_to_end)
        return [str(self._ended(node)) for node in gone]

    def _ended(self, node_id: str) -> Exception:
        return NodeFailed(about_exit(node_id, self.processes.get(node_id), self.log(node_id)))


class LocalNodes(PlantedProcesses):
    """Nodes that take over from each other, and can be cut off."""

    def __init__(self, nodes: Nodes, directory: Path, defect: str | None, **settings: Any) -> None:
        super().__init__(nodes, directory, defect, takeover="auto", **settings)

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
