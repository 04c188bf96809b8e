"""Tells whether a cluster keeps its majority when one node stops."""

from raftstore.manage.cluster import Cluster
from raftstore.manage.errors import RefusedError
from raftstore.manage.views import answers
from raftstore.status import Status
from raftstore.system.wording import listed

VOTERS_MIN = 3  # With fewer voters, every stop costs the majority, so nobody expects otherwise.


def has_majority_without(status: Status, node_id: str) -> bool:
    """Return whether the node with this status is connected to a majority of the voters, not counting `node_id`."""
    return len(_voting(status) - {node_id}) > len(status["voters"]) // 2


async def check_dispensable(cluster: Cluster, node_id: str) -> None:
    """Raise RefusedError if the cluster has a majority now, and would lose it if this node stopped."""
    async with cluster.at(node_id).connect() as client:
        status = await client.status()
    if len(status["voters"]) < VOTERS_MIN or not status["quorum"] or has_majority_without(status, node_id):
        return
    others = answers(await cluster.at(None).ask_all()).values()  # Only this node's connections may be broken.
    if any(has_majority_without(other, node_id) for other in others):
        return
    missing = sorted(set(status["voters"]) - _voting(status))
    raise RefusedError(
        f"without {node_id} the cluster would have no majority, because {listed(missing)} cannot vote. "
        "Stopping it would stop every node from serving. See `raftstore status`, or drain it anyway with --force."
    )


def _voting(status: Status) -> set[str]:
    reached = {status["node"], *(peer["node"] for peer in status["peers"] if peer["connected"])}
    return reached.intersection(status["voters"]).difference(status["unseated"])
