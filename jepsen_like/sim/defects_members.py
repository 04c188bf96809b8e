"""Defects in cluster map changes. Each removes one rule that `raftstore.members` or its users follow."""

from __future__ import annotations

from typing import Any

from jepsen_like.sim.defects import Defect, attribute, several
from raftstore.members import ClusterMap, LeaderView, MapEntry, pack_map_entry
from raftstore.store.core import membership, replica
from raftstore.store.core.core import Core
from raftstore.store.core.membership import BUSY, Membership
from raftstore.store.node import cluster_changes
from raftstore.store.ownership.machine import StateMachine
from raftstore.store.raft import election, reads, seams
from raftstore.store.raft.journal import NEW_MAP
from raftstore.store.raft.replication import quorum_value


def _propose(self: Any, wanted: ClusterMap, asked_by: str) -> str | None:
    """Propose a new map as if the previous map and an entry of the current term were committed."""
    core, raft = self._core, self._core.raft
    leader = LeaderView(core.node_id, True, True, raft.caught_up(), core.levels)
    refusal: str | None = vars(membership)["why_not_change"](raft.journal.map, wanted, leader)
    if refusal is None:
        entry = MapEntry(core.leader.stamp_ms(), core.clock.wall_ms(), asked_by, wanted)
        raft._append_own(NEW_MAP + pack_map_entry(entry))
        core.ask_step()
    return refusal


def _before_own_term(self: Any, wanted: ClusterMap, asked_by: str) -> str | None:
    """A leader changes the map before an entry of its own term is committed."""
    raft = self._core.raft
    is_settled = raft.journal.map_index <= raft.commit_index
    return _propose(self, wanted, asked_by) if raft.role == seams.LEADER and is_settled else BUSY


def _before_the_last(self: Any, wanted: ClusterMap, asked_by: str) -> str | None:
    """A leader changes the map before the previous change is committed."""
    return _propose(self, wanted, asked_by) if self._core.raft.takes_proposals else BUSY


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


def _any_release(original: Any) -> Any:
    """The leader raises the protocol level without checking which releases the members run."""

    def why_not_change(now: ClusterMap, wanted: ClusterMap, leader: LeaderView) -> str | None:
        levels = dict.fromkeys(wanted.node_ids, (now.level, wanted.level))
        return original(now, wanted, leader._replace(levels=levels))  # type: ignore[no-any-return]

    return why_not_change


def _highest_release(original: Any) -> Any:
    """A level advertised on an earlier connection still counts, although the node may have been rolled back."""

    def peer_connected(self: Any, peer_id: str, hello: Any) -> None:
        original(self, peer_id, hello)
        known = vars(self).setdefault("highest", {})
        known[peer_id] = self.levels[peer_id] = max(self.levels[peer_id], known.get(peer_id, (0, 0)))

    return peer_connected


def _renew_since(first: Any) -> Any:
    """The read lease counts every voter that has acknowledged entry `first(raft)`."""

    def renew_read_lease(self: Any, now: int) -> None:
        shows_all = self.is_leader_ready and self.last_applied >= self.commit_index
        self.read_lease_until_ns = 0
        if shows_all and not self._has_sent_timeout_now:
            heard = [p.confirmed_ns for p in self._progress.values() if p.votes and p.match >= first(self)]
            confirmed_ns = quorum_value([now, *heard], self.quorum)
            self.read_lease_until_ns = confirmed_ns and confirmed_ns + self.timing.read_lease_ns

    return renew_read_lease


def _keeps_read_lease(original: Any) -> Any:
    """A leader keeps its read lease when it appends a new map to its log."""

    def use_map(self: Any) -> None:
        until_ns = getattr(self, "read_lease_until_ns", 0)
        original(self)
        self.read_lease_until_ns = until_ns

    return use_map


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


MEMBER_MUTANTS: dict[str, Defect] = {
    "map-changed-before-own-term": Defect(
        "A leader changes the map before an entry of its own term is committed.",
        "dual_owner",
        attribute(Membership, "_change", lambda _: _before_own_term),
    ),
    "seats-given-before-the-last": Defect(
        "A leader changes the map before the previous change is committed.",
        "pace",
        attribute(Membership, "_change", lambda _: _before_the_last),
    ),
    "two-seats-at-once": Defect(
        "A single change gives seats to two members.",
        "pace",
        several(
            attribute(membership, "next_seat_change", _all_seats), attribute(membership, "why_not_change", _any_seats)
        ),
    ),
    "level-raised-too-early": Defect(
        "A leader raises the protocol level before all members have the new release.",
        "level",
        attribute(membership, "why_not_change", _any_release),
    ),
    "level-of-a-former-release": Defect(
        "A member counts as upgraded, although it was rolled back to the old release.",
        "level",
        attribute(Core, "peer_connected", _highest_release),
    ),
    "forgotten-process-stays": Defect(
        "A node that was removed and re-added while it was isolated keeps running without a lease.",
        "liveness",
        attribute(Core, "forgotten", lambda _: lambda self: None),
    ),
    "read-lease-counts-older-maps": Defect(
        "A leader trusts followers that do not have the newest map yet.",
        "linearizable",
        attribute(reads.Reads, "_renew_read_lease", lambda _: _renew_since(lambda raft: raft._noop_index)),
    ),
    "read-lease-counts-older-terms": Defect(
        "A leader trusts followers that may hold a map from a previous leader.",
        "linearizable",
        attribute(reads.Reads, "_renew_read_lease", lambda _: _renew_since(lambda raft: raft.journal.map_index)),
    ),
    "read-lease-outlives-its-map": Defect(
        "A leader keeps its read lease after the map has changed.",
        "old_read",
        attribute(reads.Reads, "_use_map", _keeps_read_lease),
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
        "liveness",
        several(
            attribute(seams.Seams, "_is_seated", _any_directory),
            attribute(seams.Seams, "has_seat", lambda _: property(lambda self: self.self_id in self.seats)),
        ),
    ),
}
