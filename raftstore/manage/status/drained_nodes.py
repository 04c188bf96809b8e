"""Finds the drains that leave a cluster without a successor, because a drained node takes nothing by itself."""

from raftstore.manage.status.takeover import takeovers
from raftstore.manage.views import DRAINING, SERVES, Views, best_of, is_sticky, rows
from raftstore.status import Status

NODES_WITH_STANDBY = 2  # One serves, and the other could take over from it.


def drained_standbys(views: Views) -> list[str]:
    """Return the drained nodes if no standby is left. In a cluster with gateways, only gateways count."""
    best = best_of(views)
    if best is None or not best["quorum"] or is_sticky(best):
        return []
    states = {row.node: row.state for row in rows(views) if row.sessions is not None}  # A witness has no count.
    if gateways := takeovers(views):
        is_able = {name: not takeover.is_unfit for name, takeover in gateways.items()}
    else:
        is_able = {name: state == SERVES for name, state in states.items()}
    if sum(is_able.values()) >= NODES_WITH_STANDBY:
        return []
    return [name for name in is_able if states.get(name) == DRAINING]


def drained_survivors(status: Status) -> list[str]:
    """Return the members that hold a lease if all of them are drained, and otherwise an empty list."""
    members = status["members"]
    live = [lease for lease in status["nodes"] if lease["live"] and (not members or lease["node"] in members)]
    return [lease["node"] for lease in live] if all(lease["draining"] for lease in live) else []
