"""Automatically bootstraps a single-machine cluster that `raftstore init` created.

`init` leaves a mark in each node's data directory (raftstore/storage/markers.py). The bootstrap node starts
the cluster when `bootstrap` would be allowed and **every** node in cluster.conf is running on a directory with its
mark. The nodes share one machine, so the bootstrap node reads the marks itself. It knows that a node is running on the
directory that it read, because the store id in the node's hello matches the one in that directory's identity.

This cannot bootstrap a second cluster, because a directory counts only if it has never belonged to one:

- A node that belongs to a cluster announces that in its hello, which prevents the bootstrap. A mark that is left over
  after a crash, or from a release that does not know about marks, therefore has no effect. The node removes it once its
  log has an entry on disk.
- A wiped disk has lost its mark, and no node ever writes one. A directory from `snapshot restore` or `recover` has none
  either. One such node is enough to keep the others from bootstrapping.
- A mark names its node and all the others, so it is invalid in another node's directory, and two halves of an edited
  cluster.conf cannot both use the marks.
- A mark grants no seat. A node on a copy of an unused directory gets a new store id, as on an empty one. It could
  bootstrap a cluster only if all other nodes were reset to such copies too, which is equivalent to running `init`
  again.

The procedure itself is the same as for `bootstrap` (raftstore/raft/election.py). If the bootstrap node crashes
before the first cluster map is on its disk, no other node has seen that map, all marks still exist, and it starts over.
"""

import asyncio
import logging
from functools import partial

from raftstore.config import ClusterConfig
from raftstore.core.core import Core
from raftstore.errors import StorageError
from raftstore.storage.identity import read_identity
from raftstore.storage.markers import StartMark, read_start_mark
from raftstore.system.disk import Disk
from raftstore.system.threads import in_thread

log = logging.getLogger("raftstore.node")

ASKED_BY = "raftstore init"  # who bootstrapped the cluster, for the audit trail
POLL_S = 0.05  # how often the bootstrap node checks whether all nodes are connected


async def begin_if_marked(core: Core, disk: Disk) -> None:
    """Bootstrap the cluster once all nodes run on their marked directories. Only the bootstrap node calls this.

    Returns when this node belongs to a cluster or has stopped.
    """
    unmarked: dict[str, int] | None = None  # the directories that were last found to lack a mark
    while core.stopped is None and not core.raft.cluster_id:
        running = _empty_stores(core)
        if running is not None and running != unmarked:
            problem = await in_thread("raftstore-marks", partial(_why_unmarked, disk, core.file_config, running))
            if problem is not None:
                unmarked = running
                log.info("%s does not bootstrap the cluster automatically, because %s", core.node_id, problem)
            elif _empty_stores(core) == running:  # A node may have been replaced while the marks were read.
                core.run_and_send(lambda: core.membership.bootstrap(ASKED_BY))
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
            mark = read_start_mark(disk, directory)
            identity = read_identity(disk, directory)
        except (OSError, StorageError) as problem:
            return f"it cannot read the data directory of {node.id} ({problem})"
        if mark != StartMark(node.id, tuple(sorted(config.node_ids))):
            return f"{directory} was not marked by `raftstore init` for the nodes in cluster.conf"
        if identity is None or identity.store_id != running[node.id]:
            return f"{node.id} is not running on {directory}"
    return None
