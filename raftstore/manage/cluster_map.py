"""Reads and changes the cluster map, which holds the members and the shared settings."""

import os
from collections.abc import Callable, Mapping
from typing import Any

from raftstore.client import Client
from raftstore.config import ClusterConfig
from raftstore.config.timings import expand_shorthand
from raftstore.errors import TransportError, Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.members import ClusterMap, Member, plain_settings, settings_in_force
from raftstore.types import Reason

RETRIES_MAX = 16  # how often a change is retried because the leader has changed a seat or raised the level

Edit = Callable[[ClusterMap], ClusterMap | None]  # returns the desired map, or None if there is nothing to do

# How many recent audit events a command searches for a removed node, before it rejects the id as unknown.
EVENTS_SEARCHED_MAX = 16_384


async def read_cluster_map(cluster: Cluster, *, progress: Progress = silent) -> ClusterMap:
    """Return the current cluster map, using a linearizable read.

    Without a majority, this returns the node's last known map, and reports to `progress` that it may be out of
    date. Raises RefusedError before bootstrap.
    """
    async with cluster.connect() as client:
        try:
            return await current_map(client, progress)
        except Unavailable as refusal:
            progress(f"This may be out of date, because {refusal.detail or refusal}.")
            return await local_map(client)


def settings_of(cluster_map: ClusterMap) -> dict[str, int | str]:
    """Return everything that `change_settings` can change, by key: the shared settings and the protocol "level"."""
    return {"level": cluster_map.level, **settings_in_force(cluster_map)}


async def change_settings(
    cluster: Cluster, changes: Mapping[str, int | str], *, progress: Progress = silent
) -> ClusterMap:
    """Change shared settings without downtime, and return the cluster map.

    The keys are those of cluster.conf, such as "timing.lease_ttl_ms". They change atomically, because some depend on
    each other. If they are inconsistent, nothing changes.

    The key "timing" takes "dedicated", "busy" or "distant", and is shorthand for the keys of that preset. There is no
    need to set "level", because the cluster raises it.
    """
    changes = expand_shorthand(changes)

    def edit(now: ClusterMap) -> ClusterMap | None:
        values = dict(changes)
        level = values.pop("level", now.level)
        if type(level) is not int:
            raise RefusedError(f"level must be a number, such as {now.level}, and not {level!r}.")
        cluster.config.check_settings(plain_settings(now) | values)
        if changes.items() <= settings_of(now).items():
            return None
        return now.with_level(level).with_settings(values)._replace(version=now.version + 1)

    async with cluster.connect() as client:
        return await change_map(client, edit, progress)


async def current_map(client: Client, progress: Progress) -> ClusterMap:
    """The current cluster map. Raises Unavailable if the node cannot prove that it has the latest one.

    A stale map could make a change look unnecessary, although the cluster never made it.
    """
    known = await local_map(client)
    async with reporting(progress, lambda: why_waiting(client)):
        return await client.cluster_map(consistency="linearizable") or known


async def local_map(client: Client) -> ClusterMap:
    """The node's last known cluster map. Raises RefusedError if it has none."""
    known = await client.cluster_map()
    if known is None:
        raise RefusedError(await why_waiting(client))
    return known


async def change_map(client: Client, edit: Edit, progress: Progress) -> ClusterMap:
    """Commit one change to the cluster map, and return the map.

    The leader changes seats and raises the level by itself. If nothing else has changed since the read, this retries.
    """
    now = await current_map(client, progress)
    retries_left = RETRIES_MAX
    while True:
        wanted = edit(now)
        if wanted is None:
            progress("The cluster map is already up to date, so it was not changed.")
            return now
        try:
            async with reporting(progress, lambda: why_waiting(client)):
                return await client.change_map(wanted)
        except Unavailable as refusal:
            before = now
            now = await current_map(client, progress)
            only_leader_changed = now.version != before.version and now.as_asked() == before.as_asked()
            if refusal.reason is not Reason.CHANGE_REFUSED or not only_leader_changed or not retries_left:
                raise
            retries_left -= 1


async def why_waiting(client: Client) -> str:
    """Explain why the node has not answered yet."""
    refusal = (await client.status())["not_ready"]
    return refusal.partition(": ")[2] if refusal else "the cluster has not stored the change yet"


def member_in(now: ClusterMap, node_id: str) -> Member:
    """The member with this id. Raises RefusedError if there is none."""
    found = now.member(node_id)
    if found is None:
        raise RefusedError(f"{node_id} does not belong to the cluster. Its members are {', '.join(now.node_ids)}.")
    return found


async def was_removed(cluster: Cluster, client: Client, now: ClusterMap, node_id: str) -> bool:
    """Return whether the node is not a member in the map `now`, but there is evidence that it once was.

    The map does not record past members, so this checks the local files and then the latest audit events. That lets a
    repeated command succeed while a typo still fails.
    """
    if now.member(node_id) is not None:
        return False
    if node_id in cluster.config.node_ids or _has_certificate(cluster.config, node_id):
        return True
    after = max(0, (await client.status())["event_seq"] - EVENTS_SEARCHED_MAX)
    return any([_is_removal(event, node_id) async for event in client.events(after, follow=False)])


def _has_certificate(config: ClusterConfig, node_id: str) -> bool:
    """Whether this machine has a certificate for the node. It is kept when the node is removed."""
    cert = config.tls_dir / f"{node_id}.pem"
    if not os.path.exists(cert):
        return False
    from raftstore.transport.tls import TlsFiles, check_files  # This needs a large library.

    try:
        check_files(TlsFiles(config.ca_path, cert, cert.with_suffix(".key")), config.cluster, node_id)
    except TransportError:
        return False
    return True


def _is_removal(event: Mapping[str, Any], node_id: str) -> bool:
    if event["event"] != "MapChanged":
        return False
    changes = event["detail"].partition(": ")[2]  # as `members.difference` writes them
    return f"{node_id} is removed" in changes.split(", ")
