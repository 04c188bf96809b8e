"""Detects two clusters with the same name, or two holders of the virtual IP, and says which nodes to stop.

Both happen only after a guarantee was violated, such as when old nodes come back after `recover`.
"""

from collections.abc import Mapping

from raftstore.manage.cluster import Cluster
from raftstore.manage.views import View, Views, answers, is_sticky
from raftstore.members.lineage import is_successor
from raftstore.system.wording import listed

ID_SHOWN = 8  # digits of a cluster id, as in the logs


async def ask_and_confirm(cluster: Cluster) -> dict[str, View]:
    """Ask all nodes, so that the answers show a split brain if and only if there is one.

    The nodes answer at different times, so an ordinary move can show two holders. In that case they are asked again.
    Nodes that hold the address with the same epochs in both rounds held it at the same instant, between the rounds.
    """
    views = await cluster.ask_all()
    before = _holders(views)
    if len(before) > 1:
        views = await cluster.ask_all()
        now = _holders(views)
        if len(before.items() & now.items()) < 2:
            for name in _all_but_newest(now):  # The address has moved again.
                del answers(views)[name]["address"]
    return views


def about_two_clusters(views: Views) -> str:
    """Report that there are two clusters, and what to do. Otherwise return an empty string."""
    statuses = answers(views)
    clusters: dict[str, list[str]] = {}
    for name, status in statuses.items():
        if status["cluster_id"] and not is_sticky(status):
            clusters.setdefault(status["cluster_id"], []).append(name)
    if len(clusters) < 2:
        return ""

    def claim_to_stay(cluster_id: str) -> tuple[bool, int, int]:
        """Return a cluster's rank. The highest should stay.

        A successor without a majority may be a restore that never started, so it does not beat one that serves.
        """
        has_quorum = any(statuses[name]["quorum"] for name in clusters[cluster_id])
        return has_quorum, sum(is_successor(cluster_id, of=other) for other in clusters), len(clusters[cluster_id])

    kept = max(clusters, key=claim_to_stay)
    others = {cluster_id: names for cluster_id, names in clusters.items() if cluster_id != kept}
    to_stop = listed(name for names in others.values() for name in names)
    where = "; ".join(f"{cluster_id[:ID_SHOWN]} at {', '.join(names)}" for cluster_id, names in clusters.items())
    found = f"{'TWO' if len(clusters) == 2 else len(clusters)} CLUSTERS have this name ({where})"
    if all(is_successor(kept, of=other) for other in others):
        return f"{found}. Stop {to_stop}, whose cluster was replaced, and start each with an empty data directory"
    return f"{found}. Stop {to_stop}, unless that is the cluster to keep. Then start each with an empty data directory"


def about_two_holders(views: Views) -> str:
    """Report that two gateways hold the virtual IP, and what to do. Otherwise return an empty string."""
    holders = _holders(views)
    if len(holders) < 2:
        return ""
    to_stop = listed(_all_but_newest(holders))
    return f"{listed(holders)} hold the virtual IP AT THE SAME TIME. Stop {to_stop}, and keep the logs"


def _holders(views: Views) -> dict[str, int]:
    """The epoch with which each holder has the virtual IP."""
    return {name: status["address"]["epoch"] for name, status in answers(views).items() if "address" in status}


def _all_but_newest(holders: Mapping[str, int]) -> list[str]:
    return sorted(holders, key=holders.__getitem__)[:-1]
