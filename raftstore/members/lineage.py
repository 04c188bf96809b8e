"""The id of a restored cluster identifies the clusters that it replaces.

`recover` and `snapshot restore` create a *successor*. Its id consists of ten random hex digits followed by the first
twenty of the previous id. It thus also identifies the cluster before that one, unless its suffix marks it as converted
(raftstore/storage/converted.py).

The id is the one thing that every member knows, at every protocol level, and that every hello and every backup
contains. The chance that two clusters get the same ten digits is one in 2^40.
"""

OWN_DIGITS = 10  # The leading digits of a cluster id, which represent the cluster in the ids of its successors.
# How many predecessors an id identifies. Nodes of an even earlier cluster are refused, but do not stop.
PREDECESSORS_MAX = 2


def successor_id(previous_id: str, random_id: str) -> str:
    """Return the id of a cluster that replaces the one with `previous_id`. `random_id` has 32 random hex digits."""
    named = random_id[:OWN_DIGITS] + previous_id[: PREDECESSORS_MAX * OWN_DIGITS]
    return named + random_id[len(named) :]


def is_successor(cluster_id: str, *, of: str) -> bool:
    """Return whether the first cluster was restored from the cluster `of`, or from a successor of it."""
    starts = range(OWN_DIGITS, (PREDECESSORS_MAX + 1) * OWN_DIGITS, OWN_DIGITS)
    named = [cluster_id[start : start + OWN_DIGITS] for start in starts]
    return bool(of) and cluster_id != of and of[:OWN_DIGITS] in named
