"""Tells the browser how long a reassuring verdict stays true.

A whole poll waits seconds for silent nodes, which is longer than a lease. So between polls, the browser asks only
whether the nodes still have their leases, and withdraws the verdict by itself when the first one runs out.
"""

import asyncio
from collections.abc import Collection

from raftstore.client import Client
from raftstore.errors import RaftstoreError
from raftstore.manage.cluster import Cluster
from raftstore.manage.views import Views, answers
from raftstore.status import Status


def lease_holders(views: Views) -> list[str]:
    """Return the nodes on whose leases a verdict on these answers rests."""
    return [name for name, status in answers(views).items() if _lease_ms(status)]


class LeaseCheck:
    """Asks nodes for their leases. It keeps its connections, because it asks about once a second."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._clients: dict[str, Client] = {}

    async def valid_ms(self, node_ids: Collection[str]) -> int:
        """Return the shortest lease of these nodes. It is 0 if one has none, has no majority, or does not answer."""
        return min(await asyncio.gather(*map(self._ask, set(node_ids))), default=0)

    async def close(self) -> None:
        """Close the connections."""
        for client in list(self._clients.values()):
            await client.close()

    async def _ask(self, node_id: str) -> int:
        try:
            if node_id not in self._clients:
                node = self._cluster.config.node(node_id)
                self._clients[node_id] = self._cluster.client(node, self._cluster.probe_timeout_s)
            return _lease_ms(await self._clients[node_id].status())
        except RaftstoreError:
            if failed := self._clients.pop(node_id, None):  # The next one has the current certificates.
                await failed.close()
            return 0


def _lease_ms(status: Status) -> int:
    if not status["quorum"]:
        return 0
    if status["is_witness"]:  # It has no lease, but it may be the only node that has answered.
        return max((lease["lease_remaining_ms"] for lease in status["nodes"]), default=0)
    return status["lease_remaining_ms"]
