"""What all nodes reported about themselves at one point in time, and the row derived from that for each node."""

import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from raftstore.status import LeaseStatus, PeerStatus, Status

NOT_IN_FILE = "cluster.conf has no [[node]] table for it"  # why a member cannot be asked
WAITS_LONGER = " (--timeout waits longer)"  # ends the reason of a node that did not answer in time

# The row states that determine the verdict.
SERVES = "serves"
DRAINING = "draining"
GONE = "gone"
_STATE_GONE = re.compile(rf"(^|: ){GONE}$")
NO_MEMBER = "no member"
NO_ANSWER = "no answer"
NOT_READY = "not ready"
NOT_STARTED = "not started"
NO_QUORUM = "no quorum"  # Programs get this state. People read `in_words` of it.


class Unanswered(NamedTuple):
    """Replaces the status of a node that did not answer."""

    reason: str
    """A human-readable explanation."""
    certificate_expired: bool = False
    """Whether the cause is that the node's certificate has expired."""


class TimedOut(Unanswered):
    """The node did not answer in time, so it may be down or merely slow."""

    __slots__ = ()


class Unresolved(Unanswered):
    """The node's host name does not resolve here, which says nothing about the node."""

    __slots__ = ()


class TooOld(Unanswered):
    """The node runs, but its status cannot be read. Only its peers describe it, like a node without an API."""

    __slots__ = ()


View = Status | Unanswered
Views = Mapping[str, View]  # by node id, in the order of cluster.conf


class Row(NamedTuple):
    """A node's main columns in `raftstore status`. None means that no responding node reported the value."""

    node: str
    """The id of the node."""
    role: str | None
    """Its role in Raft."""
    state: str
    """One of "serves", "draining", "not ready", "no quorum", "stopped", "no answer", "gone", "not started" and
    "no member"."""
    sessions: int | None
    """How many sessions it owns, even if it is gone. Only a node with a majority can report that."""
    lease_ms: int | None
    """The time until its lease expires."""
    lag: int | None
    """How many log entries it lacks."""
    last_contact_ms: int | None
    """The time since the leader last heard from it."""


def answers(views: Views) -> dict[str, Status]:
    """The status of each node that answered."""
    return {name: view for name, view in views.items() if not isinstance(view, Unanswered)}


def is_current(status: Status) -> bool:
    """Whether the node's replica can be trusted. Without a majority, its sessions may have moved long ago.

    A sticky node's sessions cannot move.
    """
    return status["quorum"] or is_sticky(status)


def current_answers(views: Views) -> dict[str, Status]:
    """The status of each node whose replica can be trusted. Count sessions only from these."""
    return {name: status for name, status in answers(views).items() if is_current(status)}


def best_of(views: Views) -> Status | None:
    """The answer that knows most about the other nodes: the leader's, or that of another node with a majority."""

    def rank(status: Status) -> tuple[bool, bool, int]:
        return status["quorum"], status["role"] == "leader", status["applied_index"]

    return max(answers(views).values(), key=rank, default=None)


def knowing(views: Views) -> list[Status]:
    """The answers of the fewest nodes that know all sessions. A sticky node knows only its own."""
    best = best_of(views)
    if best is None:
        return []
    return list(answers(views).values()) if is_sticky(best) else [best]


def lag_of(name: str, views: Views) -> int | None:
    """How many log entries a node lacks, or None if that is unknown.

    A leader that has never heard from a peer reports the length of its whole log. The node itself knows better.
    """
    best = best_of(views)
    if best is None:
        return None
    own = answers(views).get(name)
    peer = next((peer for peer in best["peers"] if peer["node"] == name), None)
    if peer is None or (lag := peer.get("lag")) is None:
        return 0 if own is not None and own["role"] == "leader" else None
    if peer.get("match_index") != 0 or lag < best["last_index"] or "snapshot_bytes" in peer:
        return lag
    return None if own is None else max(0, best["last_index"] - own["last_index"])


def log_ends(statuses: Mapping[str, Status]) -> dict[str, tuple[int, int]]:
    """Return the term and the index of each node's last entry, so that the newest log has the greatest pair."""
    return {name: (status["last_term"], status["last_index"]) for name, status in statuses.items()}


def connected_to(status: Status) -> set[str]:
    """Return the members that a node is connected to, and the node itself."""
    return {status["node"], *(row["node"] for row in status["peers"] if row["connected"])}


def is_sticky(status: Status) -> bool:
    """Whether the node is a separate cluster, and so knows nothing about the others."""
    return status["strategy"] == "sticky"


def member_ids(views: Views) -> list[str]:
    """The members in the newest cluster map, or all nodes if there is none. Sticky nodes have none in common."""
    newest = max(answers(views).values(), key=lambda status: status["map_version"], default=None)
    if newest is None or is_sticky(newest):
        return list(views)
    return newest["members"] or list(views)


def lease_of(status: Status | None, node_id: str) -> LeaseStatus | None:
    """What a status says about a node's lease. A witness has none, and neither does a node that never ran."""
    leases = [] if status is None else status["nodes"]
    return next((lease for lease in leases if lease["node"] == node_id), None)


def releases(views: Views) -> dict[str, str]:
    """The release of each node that answered."""
    return {name: status["release"] for name, status in answers(views).items()}


def is_lost_to_majority(node_id: str, statuses: Collection[Status]) -> bool:
    """Whether a node with a majority has no connection to this member, and no other node reports one."""
    links = [(status, peer) for status in statuses for peer in status["peers"] if peer["node"] == node_id]
    return any(status["quorum"] for status, _ in links) and not any(peer["connected"] for _, peer in links)


def why_not_serving(name: str, view: View) -> str:
    """Why a node does not serve, or an empty string. A witness only votes, so it needs just a majority."""
    if isinstance(view, Unresolved | TooOld):
        return f"{name} cannot be asked: {view.reason}"
    if isinstance(view, Unanswered):
        return f"{name} does not answer: {view.reason}"
    if view["stopped"]:
        return f"{name} has stopped serving: {view['stopped']}"
    if view["not_ready"] and not (view["is_witness"] and view["quorum"]):
        return f"{name} cannot serve now: {view['not_ready']}"
    return ""


def rows(views: Views) -> list[Row]:
    """A row for each node. Nodes that do not answer are described as the others see them."""
    best = best_of(views)
    peers = {} if best is None else {peer["node"]: peer for peer in best["peers"]}
    members = member_ids(views)
    current = current_answers(views)
    found = []
    for name, view in views.items():
        lease = lease_of(best, name)
        peer = peers.get(name)
        if isinstance(view, Unanswered):
            role = None
            state = _state_by_others(best, lease, peer) if name in members else NO_MEMBER
            lease_ms = lease["lease_remaining_ms"] if lease else None
        else:
            lease = lease or lease_of(view, name)
            role = view["role"]
            state = _own_state(view, lease)
            lease_ms = view["lease_remaining_ms"]
        counted = lease_of(best_of(current), name) or lease_of(current.get(name), name)
        sessions = counted["sessions"] if counted else None
        last_contact_ms = None if role == "leader" or peer is None else peer.get("last_contact_ms")
        found.append(Row(name, role, state, sessions, lease_ms, lag_of(name, views), last_contact_ms))
    return found


def in_words(text: str) -> str:
    """Return a text that may contain a row's state as people read it.

    All messages say "majority". None says "gone", because such a node may be running and merely cut off.
    """
    return _STATE_GONE.sub(r"\1unreachable", text.replace(NO_QUORUM, "no majority"))


def _own_state(status: Status, lease: LeaseStatus | None) -> str:
    if status["stopped"]:
        return "stopped"
    if not status["quorum"]:
        return NO_QUORUM
    if lease is not None and lease["draining"] and lease["incarnation"] == status["incarnation"]:
        return DRAINING
    return SERVES if status["ready"] or status["is_witness"] else NOT_READY


def _state_by_others(best: Status | None, lease: LeaseStatus | None, peer: PeerStatus | None) -> str:
    """The state of a member that does not answer."""
    if best is None or not best["quorum"] or is_sticky(best):
        return NO_ANSWER
    if peer is not None and peer["connected"] and (lease is None or lease["live"]):
        # Perhaps only its API is unreachable from here, as with a Unix socket on another machine.
        return DRAINING if lease is not None and lease["draining"] else SERVES
    if lease is None and peer is not None and not peer.get("voter", True):
        return NOT_STARTED  # It has neither a lease nor a vote. A witness has a vote, and nothing else.
    return GONE
