"""Waits for a new member to copy the state of the cluster, for as long as it makes progress."""

import asyncio
import time

from raftstore.client import Client
from raftstore.manage.cluster import Cluster
from raftstore.manage.cluster_map import local_map, member_in
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting
from raftstore.manage.views import best_of, connected_to
from raftstore.members import ClusterMap

SILENCE_MAX_S = 600.0  # how long a new node may make no progress. The operator has to start it within this time.
WAIT_MAX_S = 86_400.0  # A transfer that keeps starting over makes progress forever.
POLL_S = 0.2
ASK_LEADER_EVERY_S = 10.0


class Headway:
    """Follows what the leader reports about one member."""

    def __init__(self, cluster: Cluster, node_id: str) -> None:
        self._cluster = cluster.at(None)
        self._node_id = node_id
        self._snapshot_bytes = 0
        self._lowest_lag: int | None = None

    async def has_advanced(self) -> bool:
        """Return whether the member has received more of a snapshot, or lacks fewer entries than ever before.

        New entries alone are no progress, because the log may be growing faster.
        """
        leader = best_of(await self._cluster.ask_all())
        peer = next((peer for peer in leader["peers"] if peer["node"] == self._node_id), None) if leader else None
        if peer is None or (lag := peer.get("lag")) is None:
            return False
        snapshot_bytes = peer.get("snapshot_bytes", 0)
        has_more = snapshot_bytes > self._snapshot_bytes
        is_closer = self._lowest_lag is not None and lag < self._lowest_lag
        self._snapshot_bytes = snapshot_bytes
        if is_closer or self._lowest_lag is None or not peer.get("match_index"):
            self._lowest_lag = lag  # Until the member has its first entry, its lag grows with the log.
        return has_more or is_closer


async def wait_for_vote(cluster: Cluster, client: Client, node_id: str, progress: Progress) -> ClusterMap:
    """Wait until the node has its vote. A learner gets none, so only wait until it is connected.

    Raises RefusedError after SILENCE_MAX_S without progress, or after WAIT_MAX_S in total.
    """
    headway = Headway(cluster, node_id)
    begun_s = asked_s = advanced_s = time.monotonic()
    async with reporting(progress, f"{node_id} has not started, or not caught up yet"):
        while True:
            now = await local_map(client)  # The node was up to date a moment ago, and an election must not abort this.
            found = member_in(now, node_id)
            if found.store_id or (not found.votes and node_id in connected_to(await client.status())):
                return now
            now_s = time.monotonic()
            if now_s - asked_s >= ASK_LEADER_EVERY_S:
                asked_s = now_s
                if await headway.has_advanced():
                    advanced_s = now_s
            if now_s - advanced_s >= SILENCE_MAX_S or now_s - begun_s >= WAIT_MAX_S:
                raise RefusedError(
                    f"{node_id} has not caught up after {now_s - begun_s:.0f} s, and has made no progress for "
                    f"{now_s - advanced_s:.0f} s. Check its log, and run this again."
                )
            await asyncio.sleep(POLL_S)
