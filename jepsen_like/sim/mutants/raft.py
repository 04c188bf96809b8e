"""Defects in consensus. Where possible, each removes one safeguard that `HardenedSyncObj` adds."""

from jepsen_like.sim.patching import Defect, edit, several
from raftstore.raft.messages import Outbox
from raftstore.raft.node import HardenedSyncObj as Raft

_SEND_SNAPSHOT = "progress.state = 'snapshot' if self._snapshots.latest() else progress.state"
_COMMIT_ALL = "self._SyncObj__raftCommitIndex = journal.last_index"

RAFT_MUTANTS: dict[str, Defect] = {
    "acknowledge-before-sync": Defect(
        "Acknowledgements are sent before the entry is on disk.",
        "acknowledged",
        edit(Outbox.release, "job if promises else ", ""),
    ),
    "leader-counts-itself-before-sync": Defect(
        "The leader counts its own copy before it is on disk.",
        "acknowledged",
        edit(Raft._held_by_majority, "journal.durable_index", "journal.last_index"),
    ),
    "commit-by-a-minority": Defect(
        "One member fewer than a majority is enough to commit.",
        "dual_owner",
        edit(Raft._held_by_majority, "self.quorum)", "max(1, self.quorum - 1))"),
    ),
    "served-later-counts-at-once": Defect(
        "A follower is counted before the entry is sent to it.",
        "dual_owner",
        edit(Raft._held_by_majority, "[p.match for", "[self.journal.last_index if self._may_rest(p) else p.match for"),
    ),
    "former-terms-committed-by-count": Defect(
        "A leader commits entries from previous terms by counting replicas.",
        "acknowledged",
        edit(Raft._advance_commit, " and self.journal.term_at(index) == self.term", ""),
    ),
    "vote-given-twice": Defect(
        "A voter grants its vote to every candidate that asks.",
        "leaders",
        edit(Raft._on_request_vote, "and self.journal.voted_for in (None, peer)", ""),
    ),
    "vote-of-any-term-counts": Defect(
        "A vote is counted in a different term.",
        "leaders",
        edit(Raft._on_response_vote, ' or message["term"] != self.term', ""),
    ),
    "read-without-quorum": Defect(
        "A leader answers reads without confirming that it is still the leader.",
        "linearizable",
        edit(Raft.read_index, "if self.holds_read_lease():", "if True:"),
    ),
    "read-lease-over-transfer": Defect(
        "A leader that is transferring leadership keeps answering reads locally.",
        "linearizable",
        edit(Raft._tick_transfer, "self._has_sent_timeout_now = True", "pass"),
    ),
    "read-lease-too-long": Defect(
        "A leader assumes for too long that it has not been replaced.",
        "old_read",
        edit(Raft._renew_read_lease, "+ self.timing.read_lease_ns", "+ self.timing.election_timeout_max_ns"),
    ),
    "commit-without-matching": Defect(
        "A heartbeat commits entries that were never compared with the leader's log.",
        "node_failed",
        several(
            edit(Raft._on_heartbeat, "self._verified_index()", "self.journal.last_index"),
            edit(Raft._send_heartbeat, "min(self.commit_index, progress.match)", "self.commit_index"),
        ),
    ),
    "append-cuts-what-matches": Defect(
        "A delayed message truncates matching entries.",
        "counted",
        edit(Raft._store_entries, "if held == term:", "if held == term and index <= self.commit_index:"),
    ),
    "acknowledgement-of-any-term": Defect(
        "An acknowledgement from a previous term is counted.",
        "counted",
        edit(Raft._hear, ' or message["term"] != self.term', ""),
    ),
    "snapshot-rolls-back": Defect(
        "An older snapshot replaces a newer state.",
        "applied",
        several(
            edit(Raft._on_install_snapshot, "<= self.commit_index:", "<= 0:"),
            edit(Raft._restart_probes, "self._is_seated(peer)", "self._is_seated(peer)\n" + _SEND_SNAPSHOT),
        ),
    ),
    "commit-index-kept-over-restart": Defect(
        "After a restart, every entry in the log is considered committed.",
        "node_failed",
        edit(Raft.__init__, "transport, timing_of)", "transport, timing_of)\n" + _COMMIT_ALL),
    ),
    "leader-without-quorum-stays": Defect(
        "A leader without a majority does not step down.",
        "quorumless",
        edit(Raft._quorum_confirmed_ns, "quorum_value(times, self.quorum)", "now"),
    ),
}
