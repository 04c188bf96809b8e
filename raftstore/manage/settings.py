"""Reads and changes the settings that all nodes share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import cast

from raftstore.manage.cluster import Cluster
from raftstore.manage.cluster_map import change_map
from raftstore.manage.progress import Progress, silent
from raftstore.members import ClusterMap


def settings_of(cluster_map: ClusterMap) -> dict[str, int | str]:
    """Return all that `change_settings` can change, by its key: the shared settings, and the protocol "level"."""
    return {"level": cluster_map.level, **dict(cluster_map.settings)}


async def change_settings(
    cluster: Cluster, changes: Mapping[str, int | str], *, progress: Progress = silent
) -> ClusterMap:
    """Change shared settings while the cluster serves, and return the cluster map.

    The keys are those of cluster.conf, such as "timing.lease_ttl_ms". All change at the same moment, because some must
    fit together. If they do not, nothing changes. After "level" is raised, no node can go back to the release before.
    """

    def edit(now: ClusterMap) -> ClusterMap | None:
        before = settings_of(now)
        values = {**before, **changes}
        level = cast(int, values.pop("level"))  # It is checked with the rest of the map.
        wanted = now._replace(level=level).with_settings(values)
        cluster.config.check_settings(dict(wanted.settings))
        return None if settings_of(wanted) == before else wanted

    async with cluster.connect() as client:
        return await change_map(client, edit, progress)
