"""Checks the cluster id that a reader of audit events has stored with its cursor.

An event's number means something only within one cluster id, because every new cluster counts from 1, and a restored
one has undone the events after its backup. A cursor that is merely ahead proves nothing, because a lagging node sees
that too.
"""

import re

from raftstore.errors import InvalidArgument, Rejected, Unavailable
from raftstore.types import Reason

CLUSTER_ID_FORM = re.compile(r"[0-9a-f]{32}\Z")


def checked_cluster_id(name: str, value: object) -> str:
    """Return the argument `name`, or raise InvalidArgument if it cannot be the id of a cluster."""
    if isinstance(value, str) and CLUSTER_ID_FORM.match(value):
        return value
    problem = "must be a string of exactly 32 lowercase hexadecimal digits, like cluster_id in a node's status"
    raise InvalidArgument(name, problem)


def no_cluster_yet(node: str) -> Unavailable:
    """Return the error of a node that has no cluster id."""
    return Unavailable(Reason.NO_QUORUM, f"{node} has not joined a cluster yet, so it has no cluster id")


def require_cluster(expected: str, actual: str, node: str) -> None:
    """Raise Rejected unless the node's cluster id, `actual`, is the one that the reader expects."""
    if actual != expected:
        detail = (
            f"the cursor is from cluster {expected}, but {node} belongs to cluster {actual}, whose events are numbered "
            "differently; if the cluster was restored, reconcile your records with its sessions, and start a new cursor"
        )
        raise Rejected(Reason.CLUSTER_MISMATCH, detail=detail)
