"""Tracks the cluster maps of a run, and whether the remaining data directories still form a majority.

A cluster survives the loss of a data directory as long as the others hold a majority of the seats. The map changes
during faults, and it is impossible to predict whether a map in some log will take effect. A directory may therefore be
lost only if the rest form a majority under each of those maps.
"""

from collections.abc import Collection

from raftstore.members import ClusterMap


class Maps:
    """The newest cluster map that any node has applied, and any newer ones in a node's log."""

    def __init__(self) -> None:
        self.newest: ClusterMap | None = None
        self.proposed: list[ClusterMap] = []
        self.applied: list[ClusterMap] = []  # every map that was ever in effect, oldest first
        self.written: list[ClusterMap] = []  # every map that was ever in a node's log

    def appended(self, cluster_map: ClusterMap) -> None:
        """Record that a node has this map in its log."""
        if cluster_map not in self.written:
            self.written.append(cluster_map)
        if cluster_map not in self.proposed and (self.newest is None or cluster_map.version > self.newest.version):
            self.proposed.append(cluster_map)

    def took_effect(self, cluster_map: ClusterMap) -> bool:
        """Record that a node has applied this map, and return whether it was the first to do so."""
        if self.newest is not None and cluster_map.version <= self.newest.version:
            return False
        self.newest = cluster_map
        self.applied.append(cluster_map)
        self.proposed = [other for other in self.proposed if other.version > cluster_map.version]
        return True

    @property
    def possible(self) -> list[ClusterMap]:
        """All maps that may be in effect now or soon."""
        return self.proposed if self.newest is None else [self.newest, *self.proposed]

    def can_continue(self, directories: Collection[tuple[str, int]]) -> bool:
        """Whether these (node, data directory) pairs could keep a cluster running under any map in their logs.

        Half of the seats is enough, because a leader may remove one seat.
        """
        return any(2 * len(old.seats.items() & set(directories)) >= len(old.seats) for old in self.written)

    def was_removed(self, node_id: str, since: int) -> bool:
        """Whether a map without this node was in effect after version `since`."""
        return any(old.version > since and old.member(node_id) is None for old in self.applied)


def has_majority(cluster_map: ClusterMap, directories: Collection[tuple[str, int]]) -> bool:
    """Whether these (node, data directory) pairs are enough to serve.

    A member that is waiting for its seat counts as lost, because it may get the seat at any moment.
    """
    voters = sum(member.votes for member in cluster_map.members)
    return 2 * len(cluster_map.seats.items() & set(directories)) > voters
