"""Asks all nodes and judges the whole cluster, as `raftstore status` does."""

from __future__ import annotations

from typing import NamedTuple

from raftstore.manage.causes import Cause
from raftstore.manage.cluster import Cluster
from raftstore.manage.links import ask_until_settled
from raftstore.manage.remarks import remarks
from raftstore.manage.verdict import Verdict, problems, verdict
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

    @property
    def causes(self) -> list[Cause]:
        """The names of all that is wrong, beginning with what the verdict is about. It is empty if all is well."""
        return list(dict.fromkeys(problem.cause for problem in problems(self.views)))


async def check_health(cluster: Cluster) -> Health:
    """Ask all nodes at once, and judge the cluster by their answers.

    This needs no leader, and a cluster in trouble raises no error: `verdict.condition` tells. Nodes that cannot be
    reached from here are described as the others see them. If a connection that the next majority needs is missing,
    this waits up to 3 seconds for it.
    """
    views = await ask_until_settled(cluster)
    return Health(verdict(views, cluster.config), remarks(views), rows(views), views)
