"""Names each reason why `raftstore status` exits with a nonzero status.

Each cause that the nodes can see has an alert in `deploy/alerts.yml` with a matching `cause` label.
"""

from collections.abc import Iterable
from enum import IntEnum, StrEnum, auto


class Condition(IntEnum):
    """The state of a cluster. The values are the exit statuses of `raftstore status`, and are not a ranking."""

    OK = 0
    """All nodes serve."""
    ERROR = 1
    """No node answers, two nodes have different histories, or there are two clusters or holders of the virtual IP."""
    NO_QUORUM = 3
    """No node has a majority, so the cluster refuses all changes."""
    DEGRADED = 6
    """There is a majority, but a node, gateway or link has a problem, clients get no answers, sessions wait, a drain
    leaves no standby, an audit trail loses events or fills its disk, a revoked key still works, or a certificate is
    due."""


class Cause(StrEnum):
    """Why the condition of a cluster is not `OK`. The values are the names in lower case."""

    TWO_CLUSTERS = auto()
    """The nodes belong to different clusters with the same name."""
    TWO_HOLDERS = auto()
    """Two gateways hold the virtual IP."""
    NO_NODE_ANSWERS = auto()
    """No node answers."""
    HISTORIES_DIFFER = auto()
    """Two nodes have different audit chains at one log index, or one has committed entries that the others lack."""
    NOT_BOOTSTRAPPED = auto()
    """The nodes belong to no cluster yet."""
    NO_MAJORITY = auto()
    """No node has a majority."""
    CERTIFICATE_EXPIRED = auto()
    """The certificate of a node has expired."""
    VIRTUAL_IP_UNANNOUNCED = auto()
    """The holder of the virtual IP cannot announce it."""
    NO_GATEWAY_FIT = auto()
    """Every gateway fails a check or a probe, or does not serve, so the VPN may be down."""
    HOLDER_FAILS_PROBE = auto()
    """The holder of the virtual IP fails the probe at forwarding or the return path, and another gateway may be fit."""
    CONNTRACK_FULL = auto()
    """The conntrack table of a gateway that has clients is full, so their new connections are dropped."""
    CLIENTS_UNANSWERED = auto()
    """No gateway sends anything to any client, although clients send requests or seem to be cut off."""
    SESSIONS_WAIT = auto()
    """A node that is gone, is cut off from the majority or was removed still owns sessions."""
    GATEWAYS_DIFFER = auto()
    """The gateways differ in a setting on which they must agree."""
    NODE_AWAY = auto()
    """A member does not answer, and the other nodes cannot reach it either."""
    GATEWAY_UNFIT = auto()
    """A gateway is unhealthy, and leaves the clients to healthier ones."""
    NODE_NOT_READY = auto()
    """A member answers and is not drained, but does not serve for some other reason."""
    LINK_MISSING = auto()
    """Running nodes cannot reach each other, so the loss of one more node would cost the majority."""
    DUPLICATE_NODE = auto()
    """A second process with the id of a member has recently been refused."""
    CLIENTS_REFUSED = auto()
    """A gateway cannot serve clients whose sessions it owns."""
    DOCTOR_OBJECTS = auto()
    """The checks of `raftstore doctor` find a problem on a running gateway, or any node is short of inodes."""
    GATEWAY_WARNS = auto()
    """A gateway warns of a problem with its packets, its VPN or whom that admits."""
    SESSIONS_UNSERVED = auto()
    """A node without a gateway does not act for sessions that are bound there."""
    WORKER_GROUP_REFUSED = auto()
    """A node cannot admit the group that `worker_group` names, so its workers cannot connect."""
    AUDIT_INCOMPLETE = auto()
    """An audit file of a node was truncated, renamed or deleted, or none can be written."""
    AUDIT_FILLS_DISK = auto()
    """Another week like the last one would fill the disk of a node's audit trail, down to its reserve."""
    CERTIFICATE_DUE = auto()
    """The certificate of a node, of its CA, or of a recent caller is due for renewal."""
    REVOCATION_UNENFORCED = auto()
    """This machine's file `revoked` has a line that a node does not enforce. No node knows that, so it has no alert."""
    NO_STANDBY = auto()
    """A node is drained, and no other one is left that could take over."""


_ERRORS = {Cause.TWO_CLUSTERS, Cause.TWO_HOLDERS, Cause.NO_NODE_ANSWERS, Cause.HISTORIES_DIFFER}
_WITHOUT_QUORUM = {Cause.NOT_BOOTSTRAPPED, Cause.NO_MAJORITY}


def condition_of(causes: Iterable[Cause]) -> Condition:
    """Return the worst condition that these causes imply. A cluster is `OK` only if there are none."""
    found = set(causes)
    if found & _ERRORS:
        return Condition.ERROR
    if found & _WITHOUT_QUORUM:
        return Condition.NO_QUORUM
    return Condition.DEGRADED if found else Condition.OK
