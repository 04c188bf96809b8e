"""raftstore as a gateway embeds it: the node runs in the callers' process.

The last release runs this too (`--beside`), so it uses only names that both have.
"""

from collections.abc import Mapping
from typing import Any

from jepsen_like.bench.targets.base import Refused
from raftstore import calm_collector
from raftstore.config import ClusterConfig
from raftstore.errors import Rejected
from raftstore.local import LocalNode
from raftstore.types import Binding, Session

BINDING = Binding("t1", "udp", "198.51.100.7:51820")


class Embedded:
    """One node. With `own_thread` it has its own event loop and thread, as it does by default."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._node = LocalNode(ClusterConfig.load(given["config"]), given["node"], own_thread=given["own_thread"])

    async def open(self) -> None:
        await self._node.start()
        calm_collector()

    async def close(self) -> None:
        await self._node.stop()

    async def create(self, session_id: str) -> Session:
        return await self._node.create(session_id, binding=BINDING)

    async def change(self, session_id: str, version: Session) -> Session:
        try:
            return await self._node.reattach(session_id, expected_version=version.state_version, binding=BINDING)
        except Rejected as outcome:
            raise Refused(str(outcome)) from None

    async def read(self, session_id: str) -> Session:
        return await self._node.get(session_id)

    async def read_local(self, session_id: str) -> Session:
        return await self._node.get(session_id, consistency="local")

    def owns(self, session_id: str, version: Session) -> bool:
        return self._node.owns(session_id, version.epoch)

    async def leader(self) -> str | None:
        found = self._node.status()["leader"]
        return None if found is None else str(found)

    def counters(self) -> Mapping[str, int]:
        return {}


def target(given: Mapping[str, Any]) -> Embedded:
    return Embedded(given)
