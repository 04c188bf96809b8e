"""Reads and changes the cluster map, which holds the members and the shared settings."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any, cast

from raftstore.client import Client
from raftstore.config import ClusterConfig
from raftstore.config.timings import SHORTHAND, expand_shorthand
from raftstore.errors import TransportError, Unavailable
from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.progress import Progress, reporting, silent
from raftstore.members import (
    LATER_SETTINGS,
    SHORT_LEASE_LEVEL,
    ClusterMap,
    Member,
    addressed,
    known_at,
    plain_settings,
    settings_in_force,
)
from raftstore.members.public_addresses import PUBLIC_ADDRESSES_LEVEL
from raftstore.types import Reason

SEAT_RETRIES_MAX = 16  # how often a change is tried again because the leader has given or taken a vote

Edit = Callable[[ClusterMap], ClusterMap | None]  # returns the map that is wanted, or None if nothing is left to do

# In so many of the newest audit events a command looks for a node that is no member. Then it refuses the id as unknown.
EVENTS_SEARCHED_MAX = 16_384


async def read_cluster_map(cluster: Cluster, *, progress: Progress = silent) -> ClusterMap:
    """Return the cluster map that is in force, with a linearizable read.

    Without a majority this returns the last map that the node knows, and tells `progress` that it may be out of date.
    Raises RefusedError before the bootstrap.
    """
    async with cluster.connect() as client:
        try:
            return await current_map(client, progress)
        except Unavailable as refusal:
            progress(f"This may be out of date, because {refusal.detail or refusal}.")
            return await local_map(client)


def settings_of(cluster_map: ClusterMap) -> dict[str, int | str]:
    """Return all that `change_settings` can change, by its key: the shared settings, and the protocol "level"."""
    return {"level": cluster_map.level, **settings_in_force(cluster_map)}


async def change_settings(
    cluster: Cluster, changes: Mapping[str, int | str], *, progress: Progress = silent
) -> ClusterMap:
    """Change shared settings while the cluster serves, and return the cluster map.

    The keys are those of cluster.conf, such as "timing.lease_ttl_ms". All change at the same moment, because some must
    fit together. If they do not, nothing changes. After "level" is raised, no node can go back to the release before.
    A setting that comes with the new level has the value of cluster.conf from that moment on, unless `changes` has one.
    So have the public addresses of the nodes.

    The key "timing" takes "dedicated", "busy" or "distant", and stands for the keys of that timing.
    """
    timing_name = changes.get(SHORTHAND)
    changes = expand_shorthand(changes)

    def edit(now: ClusterMap) -> ClusterMap | None:
        values = dict(changes)
        level = cast(int, values.pop("level", now.level))  # It is checked with the rest of the map.
        if type(level) is int:
            if timing_name is not None and max(level, now.level) < SHORT_LEASE_LEVEL:
                raise RefusedError(
                    f"A named timing needs protocol level {SHORT_LEASE_LEVEL}, but the cluster uses level {now.level}. "
                    f"After the upgrade, type: raftstore config set level {SHORT_LEASE_LEVEL} timing {timing_name}"
                )
            in_file = known_at(level, cluster.config.settings())
            new = (in_file.keys() & LATER_SETTINGS.keys()) - settings_in_force(now).keys()
            values = {name: in_file[name] for name in new} | values
        wanted = now._replace(level=level).with_settings(values)
        if type(level) is int and now.level < PUBLIC_ADDRESSES_LEVEL <= level:
            wanted = addressed(wanted, cluster.config.public_addresses_for(wanted))
        cluster.config.check_settings(plain_settings(now) | values)
        return None if changes.items() <= settings_of(now).items() else wanted

    async with cluster.connect() as client:
        return await change_map(client, edit, progress)


async def current_map(client: Client, progress: Progress) -> ClusterMap:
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
    now = await current_map(client, progress)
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
            now = await current_map(client, progress)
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


async def was_removed(cluster: Cluster, client: Client, now: ClusterMap, node_id: str) -> bool:
    """Return whether the node is no member in the map `now`, and there is a sign that it was one.

    The map keeps no former members. So this looks at the files here, and then at the newest events of the audit trail.
    With it, a repeated command succeeds and a typo does not.
    """
    if now.member(node_id) is not None:
        return False
    if node_id in cluster.config.node_ids or _has_certificate(cluster.config, node_id):
        return True
    after = max(0, (await client.status())["event_seq"] - EVENTS_SEARCHED_MAX)
    return any([_is_removal(event, node_id) async for event in client.events(after, follow=False)])


def _has_certificate(config: ClusterConfig, node_id: str) -> bool:
    """Whether the certificate of such a node is here. It stays when the node is removed."""
    cert = config.tls_dir / f"{node_id}.pem"
    if not os.path.exists(cert):
        return False
    from raftstore.store.transport.tls import TlsFiles, check_files  # This needs a large library.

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
