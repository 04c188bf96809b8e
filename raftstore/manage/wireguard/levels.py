"""The restrictions that wait for a protocol level, because the gateways of 0.11.0 do not enforce them."""

from raftstore.members import HOLD_VARIABLE, ClusterMap

NARROWING_LEVEL = 6  # the first at which a list excludes networks, and stored networks replace those of cluster.conf


def why_not_narrowing(applied: ClusterMap | None) -> str | None:
    """Return what a cluster with this map lacks for these restrictions, as the end of a sentence, or None."""
    if applied is not None and applied.level >= NARROWING_LEVEL:
        return None
    return (
        f"needs protocol level {NARROWING_LEVEL}, which the cluster reaches once all its nodes are upgraded, and none "
        f"is held by {HOLD_VARIABLE}"
    )
