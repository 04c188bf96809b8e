"""Bootstraps a cluster that `raftstore init` has made for one machine, so that nobody has to ask for it.

`init` leaves a mark in the data directory of each node (raftstore/store/storage/start_mark.py). The founder begins the
cluster when `bootstrap` would be allowed, and when **every** node of cluster.conf runs on a directory with its mark.
The nodes share one machine, so the founder reads the marks itself. It knows that a node runs on the directory that it
has read, because the store id in the node's hello is the one in that directory's identity.

This cannot begin a second cluster, because a directory counts only while it has never belonged to a first one:

- A node that belongs to a cluster says so in its hello, and then no cluster begins. So a mark that is left over after
  a crash, or after a release that knows no marks, has no effect. The node removes it when its log has an entry on disk.
- A wiped disk has lost its mark, and no node ever writes one. A directory from `snapshot restore` or `recover` has none
  either. One such node is enough to keep the others from beginning.
- A mark names its node and all the others. So it does not count in the directory of another node, and two parts of an
  edited cluster.conf cannot both use the marks.
- A mark grants no seat. A node on a copy of an unused directory gets a new store id, as on an empty one. It could begin
  a cluster only if all other nodes were put back to such copies too, which is the same as to type `init` again.

The founding itself is that of `bootstrap` (raftstore/store/raft/election.py). If the founder crashes before the first
cluster map is on its disk, nobody has heard of that map, all marks are still there, and it begins again.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial

from raftstore.config import ClusterConfig
from raftstore.errors import StorageError
from raftstore.store.core.core import Core
from raftstore.store.storage.identity import read_identity
from raftstore.store.storage.start_mark import StartMark, read_mark
from raftstore.system.disk import Disk
from raftstore.system.threads import in_thread

log = logging.getLogger("raftstore.node")

ASKED_BY = "raftstore init"  # who has bootstrapped the cluster, for the audit trail
POLL_S = 0.05  # how often the founder looks whether all nodes are connected


async def begin_if_marked(core: Core, disk: Disk) -> None:
    """Bootstrap the cluster as soon as all nodes run on their marked directories. Only the founder calls this.

    Returns when this node belongs to a cluster or has stopped.
    """
    unmarked: dict[str, int] | None = None  # the directories that were last found to lack a mark
    while core.stopped is None and not core.raft.cluster_id:
        running = _empty_stores(core)
        if running is not None and running != unmarked:
            problem = await in_thread("raftstore-marks", partial(_why_unmarked, disk, core.file_config, running))
            if problem is not None:
                unmarked = running
                log.info("%s does not bootstrap the cluster by itself, because %s", core.node_id, problem)
            elif _empty_stores(core) == running:  # A node may have been replaced while the marks were read.
                core.speak(lambda: core.membership.bootstrap(ASKED_BY))
        await asyncio.sleep(POLL_S)


def _empty_stores(core: Core) -> dict[str, int] | None:
    """Return the store id of each node if all are connected and belong to no cluster, and otherwise None."""
    if core.membership.why_no_bootstrap() is not None:
        return None
    return core.membership.founder_stores()


def _why_unmarked(disk: Disk, config: ClusterConfig, running: dict[str, int]) -> str | None:
    """Return why one of the `running` directories does not count as marked, or None if all of them do. This blocks."""
    for node in config.nodes:
        directory = str(node.data_dir)
        try:
            mark = read_mark(disk, directory)
            identity = read_identity(disk, directory)
        except (OSError, StorageError) as problem:
            return f"it cannot read the data directory of {node.id} ({problem})"
        if mark != StartMark(node.id, tuple(sorted(config.node_ids))):
            return f"{directory} has no mark of `raftstore init` for the nodes of cluster.conf"
        if identity is None or identity.store_id != running[node.id]:
            return f"{node.id} does not run on {directory}"
    return None
