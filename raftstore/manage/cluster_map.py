"""Reads and changes the cluster map, which holds the members and the shared settings."""

from __future__ import annotations

from collections.abc import Callable

from raftstore.client import Client
from raftstore.errors import Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.members import ClusterMap, Member
from raftstore.types import Reason

SEAT_RETRIES_MAX = 16  # how often a change is tried again because the leader has given or taken a vote

Edit = Callable[[ClusterMap], ClusterMap | None]  # returns the map that is wanted, or None if nothing is left to do


async def read_cluster_map(cluster: Cluster, *, progress: Progress = silent) -> ClusterMap:
    """Return the cluster map that is in force, with a linearizable read.

    Without a majority this returns the last map that the node knows, and tells `progress` that it may be out of date.
    Raises RefusedError before the bootstrap.
    """
    async with cluster.connect() as client:
        try:
            return await present_map(client, progress)
        except Unavailable as refusal:
            progress(f"This may be out of date, because {refusal.detail or refusal}.")
            return await local_map(client)


async def present_map(client: Client, progress: Progress) -> ClusterMap:
    """The cluster map that is in force. Raises Unavailable if the node cannot prove that it has the newest one.

    An old map could show that a change is needless, although the cluster has never made it.
    """
    known = await local_map(client)
    async with reporting(progress, lambda: why_waiting(client)):
        return await client.cluster_map(consistency="linearizable") or known


async def local_map(client: Client) -> ClusterMap:
    """The last cluster map that the node knows. Raises RefusedError if it knows none."""
    known = await client.cluster_map()
    if known is None:
        raise RefusedError(await why_waiting(client))
    return known


async def change_map(client: Client, edit: Edit, progress: Progress) -> ClusterMap:
    """Bring one change of the cluster map into force, and return the map.

    The leader gives and takes seats by itself. If only that has happened since the map was read, this tries again.
    """
    now = await present_map(client, progress)
    retries_left = SEAT_RETRIES_MAX
    while True:
        wanted = edit(now)
        if wanted is None:
            progress("The cluster map says so already, so it was not changed.")
            return now
        try:
            async with reporting(progress, lambda: why_waiting(client)):
                return await client.change_map(wanted)
        except Unavailable as refusal:
            before = now
            now = await present_map(client, progress)
            only_seats_changed = now.version != before.version and now.as_asked() == before.as_asked()
            if refusal.reason is not Reason.CHANGE_REFUSED or not only_seats_changed or not retries_left:
                raise
            retries_left -= 1


async def why_waiting(client: Client) -> str:
    """Say why the node has not answered yet."""
    refusal = (await client.status()).get("not_ready")
    return refusal.partition(": ")[2] if refusal else "the cluster has not stored the change yet"


def member_in(now: ClusterMap, node_id: str) -> Member:
    """The member with this id. Raises RefusedError if there is none."""
    found = now.member(node_id)
    if found is None:
        raise RefusedError(f"{node_id} does not belong to the cluster. Its members are {', '.join(now.node_ids)}.")
    return found
