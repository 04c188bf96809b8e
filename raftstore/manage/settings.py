"""Reads and changes the settings that all nodes share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from raftstore.manage.cluster import Cluster
from raftstore.manage.cluster_map import change_map
from raftstore.manage.progress import Progress, silent
from raftstore.members import LATER_SETTINGS, ClusterMap, addressed, known_at, plain_settings, settings_in_force
from raftstore.members.public_addresses import PUBLIC_ADDRESSES_LEVEL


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
    """

    def edit(now: ClusterMap) -> ClusterMap | None:
        values = dict(changes)
        level = cast(int, values.pop("level", now.level))  # It is checked with the rest of the map.
        if type(level) is int:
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
