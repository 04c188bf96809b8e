"""Queries all nodes and assesses the whole cluster, as `raftstore status` does."""

from typing import NamedTuple

from raftstore.config import ClusterConfig
from raftstore.manage.cluster import Cluster
from raftstore.manage.status.causes import Cause
from raftstore.manage.status.links import ask_until_settled
from raftstore.manage.status.missing_addresses import about_missing_addresses
from raftstore.manage.status.remarks import remarks
from raftstore.manage.status.verdict import Verdict, problems, verdict
from raftstore.manage.views import Row, Unanswered, Views, rows
from raftstore.status import Status


class Health(NamedTuple):
    """The health of a cluster at one point in time."""

    verdict: Verdict
    """The worst problem, and its remedy."""
    remarks: list[str]
    """Anything else that deserves attention, as sentences."""
    rows: list[Row]
    """One row for each node."""
    views: dict[str, Status | Unanswered]
    """Each node's answer, by id."""

    @property
    def causes(self) -> list[Cause]:
        """The causes of all problems, starting with the verdict's. It is empty if the cluster is healthy."""
        return _causes(self.views)


class _CheckedHealth(Health):
    """A `Health` that also knows the causes in this machine's files. Programs unpack the tuple, so it cannot grow."""

    found: list[Cause] | None = None  # A copy from `_replace` lacks it.

    @property
    def causes(self) -> list[Cause]:
        return super().causes if self.found is None else self.found


def _causes(views: Views, config: ClusterConfig | None = None) -> list[Cause]:
    return list(dict.fromkeys(problem.cause for problem in problems(views, config)))


async def check_health(cluster: Cluster) -> Health:
    """Query all nodes concurrently, and assess the cluster from their answers.

    This needs no leader, and an unhealthy cluster raises no error: check `verdict.condition`. Nodes that cannot be
    reached from here are described as the others see them. If a connection that the next majority needs is missing,
    this waits up to 3 seconds for it.
    """
    views = await ask_until_settled(cluster)
    notes = remarks(views) + await about_missing_addresses(views, cluster.config)
    health = _CheckedHealth(verdict(views, cluster.config), notes, rows(views), views)
    health.found = _causes(views, cluster.config)
    return health
