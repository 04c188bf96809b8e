"""Finds missing connections between running nodes that would cost the majority if one more node failed.

Two followers can both serve while they reach only the leader. Nothing else shows this until the leader fails.
"""

from collections.abc import Collection, Set

from raftstore.manage.cluster import Cluster
from raftstore.manage.status.split_brain import ask_and_confirm
from raftstore.manage.views import DRAINING, NOT_READY, SERVES, View, Views, answers, best_of, is_sticky, rows
from raftstore.system.polling import Polling

CONNECT_WAIT_S = 3.0  # A node that has just started may take two redials, of up to a second each, to reach all peers.
ASK_AGAIN_S = 0.25

Link = frozenset[str]  # the nodes at both ends


async def ask_until_settled(cluster: Cluster, previous: Views | None = None) -> dict[str, View]:
    """Ask all nodes, and give a connection that the next majority needs `CONNECT_WAIT_S` to appear.

    A polling caller passes its `previous` result, so that it waits only once for the same problem.
    """
    known = about_missing_links(previous or {})
    views = await ask_and_confirm(cluster)
    polling = Polling(CONNECT_WAIT_S, ASK_AGAIN_S)
    while about_missing_links(views) not in ("", known) and await polling.pause():
        views = await ask_and_confirm(cluster)
    return views


def about_missing_links(views: Views) -> str:
    """Report a node that the cluster cannot lose because others cannot reach each other, or return an empty string."""
    best = best_of(views)
    if best is None or is_sticky(best):
        return ""
    voters = best["voters"]
    foreign = {name for name, status in answers(views).items() if status["cluster_id"] != best["cluster_id"]}
    running = {row.node for row in rows(views) if row.state in (SERVES, DRAINING, NOT_READY)}
    running = running.intersection(voters) - foreign
    missing = _missing_links(views)
    majority = len(voters) // 2 + 1
    for lost in sorted(running):
        others = running - {lost}
        if len(others) >= majority and not _can_elect(others, missing, majority):
            pairs = sorted(sorted(link) for link in missing if link <= others)
            apart = ", and ".join(f"{one} cannot reach {other}" for one, other in pairs)
            remedy = "Check the network and the firewalls between their peer addresses"
            return f"The cluster would lose its majority without {lost}, because {apart}. {remedy}"
    return ""


def _missing_links(views: Views) -> set[Link]:
    """Return the pairs of nodes that are not connected.

    A report from one end is enough, because the other end's API may be unreachable.
    """
    return {
        Link((name, peer["node"]))
        for name, status in answers(views).items()
        for peer in status["peers"]
        if not peer["connected"]
    }


def _can_elect(voters: Collection[str], missing: Set[Link], majority: int) -> bool:
    """Return whether these voters can elect a leader without the missing links.

    A leader needs connections to a majority, which includes itself. Its followers need none among themselves.
    """
    return any(sum(Link((leader, voter)) not in missing for voter in voters) >= majority for leader in voters)
