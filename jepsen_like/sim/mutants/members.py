"""Defects in cluster map changes. Each removes one rule that `raftstore.members` or its users follow."""

from typing import Any

from jepsen_like.sim.patching import Defect, attribute, edit, several
from raftstore.core import membership, replica
from raftstore.core.core import Core
from raftstore.core.membership import Membership
from raftstore.members import ClusterMap, LeaderView, MapEntry
from raftstore.node import cluster_changes
from raftstore.ownership.machine import StateMachine
from raftstore.raft import election, reads
from raftstore.raft.journal import NEW_MAP
from raftstore.raft.pysyncobj_adapter import SyncObjAdapter


def _all_seats(original: Any) -> Any:
    """All members that have caught up get their seats in a single change."""

    def next_seat_change(now: ClusterMap, caught_up: Any) -> ClusterMap | None:
        found = original(now, caught_up)
        if found is None:
            return None
        stores = dict(caught_up)
        members = [m._replace(store_id=m.store_id or stores.get(m.node_id, 0)) if m.votes else m for m in now.members]
        return found._replace(members=tuple(members))  # type: ignore[no-any-return]

    return next_seat_change


def _any_seats(original: Any) -> Any:
    def why_not_change(now: ClusterMap, wanted: ClusterMap, leader: LeaderView) -> str | None:
        refusal = original(now, wanted, leader)
        return None if refusal is not None and refusal.startswith("at most one member") else refusal

    return why_not_change


def _promises_as_at_start(original: Any) -> Any:
    """A voter uses the election timeout that was in effect when its process started."""

    def promise_to_leader(self: Any, now: int, election_timeout_min_ns: int) -> None:
        original(self, now, vars(self).setdefault("first_timeout_ns", self.timing.election_timeout_min_ns))

    return promise_to_leader


def _any_directory(original: Any) -> Any:
    """A member's vote counts regardless of its data directory. Only the bootstrap works as usual."""

    def is_seated(self: Any, peer_id: str) -> bool:
        has_begun = self.journal.last_index > election.BOOTSTRAP_INDEX
        return original(self, peer_id) or (has_begun and peer_id in self.seats)

    return is_seated


def _ends_leases(original: Any) -> Any:
    """A node's lease ends as soon as the node is removed from the cluster."""

    def apply_map(self: Any, index: int, entry: MapEntry) -> Any:
        for node_id, node in self.nodes.items():
            if entry.cluster_map.member(node_id) is None:
                self.nodes[node_id] = node._replace(lease_until_ms=0)
        return original(self, index, entry)

    return apply_map


def _notes_newest(original: Any) -> Any:
    def use_settings(self: Any, cluster_map: Any) -> Any:
        timing = original(self, cluster_map)
        self.replica.newest_terms = (self.config.timing.lease_ttl_ms, self.config.timing.max_clock_drift_ppm)
        return timing

    return use_settings


def _by_newest_map(original: Any) -> Any:
    """A lease lasts as long as the newest map in the log says, not as long as the state machine granted."""

    def holder_lease_ns(self: Any) -> int:
        self._lease_terms, granted = self.newest_terms, self._lease_terms
        try:
            return int(original(self))
        finally:
            self._lease_terms = granted

    return holder_lease_ns


def _drops_revocations(original: Any) -> Any:
    """A map that omits the revocations gets an empty list instead of the current one."""
    return lambda wanted, former: original(wanted, former.with_revoked({}) if former.revoked else former)


_LEADS = "raft.leader_id == self._core.node_id"
_APPEND_UNCHECKED = f"raft._append_own({NEW_MAP!r} + "  # `propose_map` checks the same rules again.

MEMBER_MUTANTS: dict[str, Defect] = {
    "map-changed-before-own-term": Defect(
        "A leader changes the map before an entry of its own term is committed.",
        "dual_owner",
        several(
            edit(Membership.may_propose, "raft.takes_proposals and self._core.cluster_clock.is_live", _LEADS),
            edit(Membership._change, "raft.is_leader_ready", "True"),
            edit(Membership.propose, "raft.propose_map(", _APPEND_UNCHECKED),
        ),
    ),
    "seats-given-before-the-last": Defect(
        "A leader changes the map before the previous change is committed.",
        "dual_owner",
        several(
            edit(Membership._change, "raft.journal.map_index <= raft.commit_index", "True"),
            edit(Membership.may_propose, "raft.journal.map_index <= raft.commit_index", "True"),
            edit(Membership.propose, "raft.propose_map(", _APPEND_UNCHECKED),
        ),
    ),
    "two-seats-at-once": Defect(
        "A single change gives seats to two members.",
        "dual_owner",
        several(
            attribute(membership, "next_seat_change", _all_seats), attribute(membership, "why_not_change", _any_seats)
        ),
    ),
    "forgotten-process-stays": Defect(
        "A node that was removed and re-added while it was isolated keeps running without a lease.",
        "liveness",
        attribute(Core, "forgotten", lambda _: lambda self: None),
    ),
    "read-lease-counts-older-maps": Defect(
        "A leader trusts followers that do not have the newest map yet.",
        "linearizable",
        edit(reads.Reads._renew_read_lease, "max(self._noop_index, self.journal.map_index)", "self._noop_index"),
    ),
    "read-lease-counts-older-terms": Defect(
        "A leader trusts followers that may hold a map from a previous leader.",
        "linearizable",
        edit(reads.Reads._renew_read_lease, "max(self._noop_index, self.journal.map_index)", "self.journal.map_index"),
    ),
    "read-lease-outlives-its-map": Defect(
        "A leader keeps its read lease after the map has changed.",
        "old_read",
        edit(reads.Reads._use_map, "self.read_lease_until_ns = 0", "pass"),
    ),
    "promise-by-a-former-map": Defect(
        "A voter uses the election timeout that was in effect when it started.",
        "linearizable",
        attribute(election.Elections, "_promise_to_leader", _promises_as_at_start),
    ),
    "removal-ends-the-lease": Defect(
        "A node's lease ends as soon as the node is removed.",
        "dual_owner",
        attribute(StateMachine, "_apply_map", _ends_leases),
    ),
    "lease-by-other-terms": Defect(
        "A lease lasts as long as the newest map in the log says, regardless of what was granted.",
        "dual_owner",
        several(
            attribute(Core, "_use_settings", _notes_newest),
            attribute(replica.Replica, "holder_lease_ns", _by_newest_map),
        ),
    ),
    "revocations-not-kept": Defect(
        "A map that omits the revocations undoes all of them.",
        "revocation",
        attribute(cluster_changes, "keeping_unspecified", _drops_revocations),
    ),
    "majority-revoked": Defect(
        "A leader revokes so many node certificates that no majority is left.",
        "revocation",
        attribute(Membership, "_why_not_shut_out", lambda _: lambda self, now, wanted: None),
    ),
    "wiped-member-votes": Defect(
        "A member's vote counts regardless of its data directory.",
        "leaders",
        several(
            attribute(SyncObjAdapter, "_is_seated", _any_directory),
            attribute(SyncObjAdapter, "has_seat", lambda _: property(lambda self: self.self_id in self.seats)),
        ),
    ),
}
