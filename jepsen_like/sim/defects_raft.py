"""Defects in consensus. Where possible, each removes one safeguard that `HardenedSyncObj` adds."""

from __future__ import annotations

from typing import Any

from jepsen_like.sim.defects import Defect, attribute, several
from raftstore.store.raft import election, messages, reads, replication, seams, snapshots
from raftstore.store.raft.hardened import HardenedSyncObj


def _at_once(self: Any) -> None:
    """Messages are sent before the state that they vouch for is on disk."""
    self._journal.submit()
    fresh, self._fresh = self._fresh, []
    for _, peer, data in fresh:
        self._send(peer, data)


def _counts_itself(self: Any) -> int:
    """The leader counts its whole log, not only the durable part."""
    matches = [self.journal.last_index] + [p.match if p.votes else 0 for p in self._progress.values()]
    return replication.quorum_value(matches, self.quorum)


def _any_term(self: Any) -> None:
    """The leader commits entries from previous terms as soon as a majority has them."""
    if self.role == seams.LEADER:
        self._set_commit(max(self.commit_index, self._held_by_majority()))


def _minority(self: Any) -> int:
    """A commit needs one member fewer than a majority."""
    matches = [self.journal.durable_index] + [p.match if p.votes else 0 for p in self._progress.values()]
    return replication.quorum_value(matches, max(1, self.quorum - 1))


def _counts_who_is_served_later(self: Any) -> int:
    """A follower whose copy of a lone entry is deferred counts as if it already had the entry."""
    matches = [self.journal.durable_index]
    for held in self._progress.values():
        rests = self._may_rest(held) and held.next <= self.journal.last_index
        matches.append(self.journal.last_index if rests else held.match if held.votes else 0)
    return replication.quorum_value(matches, self.quorum)


def _read_at_once(self: Any, callback: Any) -> bool:
    """The leader answers reads without confirming that it is still the leader."""
    if self.role != seams.LEADER:
        return False
    callback(self.commit_index)
    return True


def _heartbeat_commits(self: Any, peer: str, message: Any, now: int) -> None:
    """A heartbeat commits local entries that were never compared with the leader's log."""
    if self._follow(peer, message["term"], now):
        self._set_commit(min(message["commit_index"], self.journal.last_index))
    self._answer(peer, "heartbeat_response", message)


def _sends_own_commit(self: Any, peer: str, now: int, probe: int) -> None:
    """Heartbeats carry the leader's commit index, regardless of what the follower has acknowledged."""
    held = self._progress[peer]
    held.sent_commit = self.commit_index
    self._send(peer, "heartbeat", commit_index=self.commit_index, probe=probe, sent_ns=now)


def _cuts_always(original: Any) -> Any:
    """A follower truncates its log after the point where a message fits, even if the entries match the leader's."""

    def conflict_hint(self: Any, previous: int, previous_term: int) -> Any:
        hint = original(self, previous, previous_term)
        first = max(previous, self.commit_index, self.journal.base_index) + 1
        if hint is None and first <= self.journal.last_index:
            self.journal.truncate_from(first)
        return hint

    return conflict_hint


def _hears_all_terms(original: Any) -> Any:
    """A response from a previous term counts for the current term."""

    def hear(self: Any, peer: str, message: Any, now: int) -> Any:
        if message["term"] < self.term and self.role == seams.LEADER:
            message = {**message, "term": self.term}
        return original(self, peer, message, now)

    return hear


def _rolls_back(original: Any) -> Any:
    """A snapshot is installed even if this node has already applied newer entries."""

    def on_install(self: Any, peer: str, message: Any, now: int) -> None:
        commit, self._SyncObj__raftCommitIndex = self.commit_index, 0
        original(self, peer, message, now)
        self._SyncObj__raftCommitIndex = max(commit, self._SyncObj__raftCommitIndex)

    return on_install


def _again_from_the_past(original: Any) -> Any:
    """The leader sends its snapshot to every peer that reconnects, even if the peer has newer entries."""

    def restart_probes(self: Any, peer: str) -> None:
        original(self, peer)
        held = self._progress.get(peer)
        if held is not None and self._snapshots.latest() is not None:
            held.state = replication.SNAPSHOT
            held.snapshot_index = 0

    return restart_probes


def _commits_at_start(original: Any) -> Any:
    """After a restart, every entry in the log is considered committed."""

    def init(self: Any, *args: Any, **options: Any) -> None:
        original(self, *args, **options)
        self._SyncObj__raftCommitIndex = self.journal.last_index

    return init


def _votes_twice(self: Any, peer: str, message: Any, now: int) -> None:
    """A voter grants its vote to every candidate that asks, even to two in the same term."""
    self._follow_higher_term(message["term"])
    granted = message["term"] == self.term and self.role == seams.FOLLOWER and self._is_up_to_date(message)
    known = self._cluster_ms()
    self._send(peer, "response_vote", granted=granted, anchored=known is not None, cluster_ms=known or 0)


def _no_quorum_check(original: Any) -> Any:
    def confirmed(self: Any, now: int) -> int:
        return now

    return confirmed


def _votes_of_earlier_terms(self: Any, peer: str, message: Any, now: int) -> None:
    """A candidate also counts votes from earlier terms."""
    if self._follow_higher_term(message["term"]) or self.role != seams.CANDIDATE or not message["granted"]:
        return
    self._votes.add(peer)
    if message["anchored"]:
        self.voter_time_ms = max(self.voter_time_ms or 0, message["cluster_ms"])
    if len(self._votes) >= self.quorum:
        self._lead(now)


def _transfers_in_silence(original: Any) -> Any:
    """The leader releases its voters for a transfer, but keeps answering reads as if they were still bound."""

    def tick_transfer(self: Any, now: int) -> None:
        original(self, now)
        self._has_sent_timeout_now = False

    return tick_transfer


def _trusts_too_long(original: Any) -> Any:
    """The leader relies on its voters for the maximum election timeout instead of the minimum."""

    def renew_read_lease(self: Any, now: int) -> None:
        original(self, now)
        if self.read_lease_until_ns:
            extra_ns = self.timing.election_timeout_max_ns - self.timing.election_timeout_min_ns
            self.read_lease_until_ns += extra_ns

    return renew_read_lease


RAFT_MUTANTS: dict[str, Defect] = {
    "acknowledge-before-sync": Defect(
        "Acknowledgements are sent before the entry is on disk.",
        "audit",
        attribute(messages.Outbox, "release", lambda _: _at_once),
    ),
    "leader-counts-itself-before-sync": Defect(
        "The leader counts its own copy before it is on disk.",
        "pace",
        attribute(replication.Replication, "_held_by_majority", lambda _: _counts_itself),
    ),
    "commit-by-a-minority": Defect(
        "One member fewer than a majority is enough to commit.",
        "node_failed",
        attribute(replication.Replication, "_held_by_majority", lambda _: _minority),
    ),
    "served-later-counts-at-once": Defect(
        "A follower is counted before the entry is sent to it.",
        "node_failed",
        attribute(replication.Replication, "_held_by_majority", lambda _: _counts_who_is_served_later),
    ),
    "former-terms-committed-by-count": Defect(
        "A leader commits entries from previous terms by counting replicas.",
        "node_failed",
        attribute(replication.Replication, "_advance_commit", lambda _: _any_term),
    ),
    "vote-given-twice": Defect(
        "A voter grants its vote to every candidate that asks.",
        "leaders",
        attribute(election.Elections, "_on_request_vote", lambda _: _votes_twice),
    ),
    "vote-of-any-term-counts": Defect(
        "A vote is counted in a different term.",
        "leaders",
        attribute(election.Elections, "_on_response_vote", lambda _: _votes_of_earlier_terms),
    ),
    "read-without-quorum": Defect(
        "A leader answers reads without confirming that it is still the leader.",
        "versions",
        attribute(reads.Reads, "read_index", lambda _: _read_at_once),
    ),
    "read-lease-over-transfer": Defect(
        "A leader that is transferring leadership keeps answering reads locally.",
        "versions",
        attribute(HardenedSyncObj, "_tick_transfer", _transfers_in_silence),
    ),
    "read-lease-too-long": Defect(
        "A leader assumes for too long that it has not been replaced.",
        "versions",
        attribute(reads.Reads, "_renew_read_lease", _trusts_too_long),
    ),
    "commit-without-matching": Defect(
        "A heartbeat commits entries that were never compared with the leader's log.",
        "node_failed",
        several(
            attribute(replication.Replication, "_on_heartbeat", lambda _: _heartbeat_commits),
            attribute(replication.Replication, "_send_heartbeat", lambda _: _sends_own_commit),
        ),
    ),
    "append-cuts-what-matches": Defect(
        "A delayed message truncates matching entries.",
        "counted",
        attribute(replication.Replication, "_conflict_hint", _cuts_always),
    ),
    "acknowledgement-of-any-term": Defect(
        "An acknowledgement from a previous term is counted.",
        "counted",
        attribute(replication.Replication, "_hear", _hears_all_terms),
    ),
    "snapshot-rolls-back": Defect(
        "An older snapshot replaces a newer state.",
        "applied",
        several(
            attribute(snapshots.Snapshots, "_on_install_snapshot", _rolls_back),
            attribute(snapshots.Snapshots, "_restart_probes", _again_from_the_past),
        ),
    ),
    "commit-index-kept-over-restart": Defect(
        "After a restart, every entry in the log is considered committed.",
        "node_failed",
        attribute(HardenedSyncObj, "__init__", _commits_at_start),
    ),
    "leader-without-quorum-stays": Defect(
        "A leader without a majority does not step down.",
        "quorumless",
        attribute(replication.Replication, "_quorum_confirmed_ns", _no_quorum_check),
    ),
}
