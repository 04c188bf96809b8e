"""The health check of a whole cluster, which `raftstore status` prints."""

from typing import NamedTuple

from raftstore.manage.cluster import Cluster
from raftstore.manage.health.remarks import remarks
from raftstore.manage.health.verdict import Verdict, verdict
from raftstore.manage.views import Row, Unanswered, rows
from raftstore.status import Status


class Health(NamedTuple):
    """How a cluster is at one moment."""

    verdict: Verdict
    """The worst thing that is wrong, and what helps."""
    remarks: list[str]
    """What else deserves attention, in sentences."""
    rows: list[Row]
    """One row for each node."""
    views: dict[str, Status | Unanswered]
    """What each node has answered, by its id."""


async def check_health(cluster: Cluster) -> Health:
    """Ask all nodes at once, and judge the cluster by their answers.

    This needs no leader, and a cluster in trouble raises no error: `verdict.condition` tells. Nodes that cannot be
    reached from here are described as the others see them.
    """
    views = await cluster.ask_all()
    return Health(verdict(views), remarks(views), rows(views), views)
