"""Decides who may become leader, and when (Raft paper, section 5.2).

A term never has two leaders. A leader needs the votes of a majority of the seats, and two majorities always share a
seat. Each node votes once per term and persists its vote before it responds, so it cannot vote twice. A node that has
lost its disk, and with it its votes, has lost its seat too, because the seat belongs to the data directory
(raftstore/members/cluster_map.py).

A candidate counts the seats of the newest cluster map in its own log. Any node that is asked votes, regardless of its
own map, because the candidate's map may be newer.

Three more rules keep a healthy leader in place (dissertation, sections 4.2.3 and 9.6):

- **Pre-vote.** A node first asks whether it could win, and starts a new term only if a majority says yes. A partitioned
  node therefore does not disrupt the cluster when it returns. A node that adopts a higher term closes its round.
- **Leader stickiness.** A node that has just heard from its leader grants no votes for the minimum election timeout.
  Reads rely on this too (see reads.py). A node that restarts may have forgotten when it last heard from a leader, so it
  waits just as long. Only the leader itself can exempt the others from this rule, when it transfers leadership.
- **Fitness.** A node does not campaign while it has no seat, while its disk is stalled, while its log is being replaced
  by a snapshot, before it has had its address, or while it is not connected to a majority.

**Yielding.** If two nodes request pre-votes at the same time, each would get the other's, and then both would vote for
themselves. That costs a second election timeout, which a short lease does not outlast. The node with the smaller id
therefore abandons its round when it grants a pre-vote. Not campaigning is always safe.

**Standing back.** A node that would rather not lead lets its first timeouts pass, so that the others win if they can.

**Backoff.** If the timeouts are too short for the network, no leader lasts, and only a leader can change them. A node
whose elections keep failing therefore doubles its timeout, up to a limit. Waiting longer is always safe. What a node
promises its leader is still determined by the cluster map.

**Bootstrap.** A cluster starts with a single entry, the first cluster map. One member, the *founder*, writes it when an
operator requests that with `bootstrap` or `init`, and sends it to all others. Each of them stores it and then
reconnects, so that its hello names the new cluster. A node whose log ends with this first entry does not campaign. Only
the founder does, and only once all others have reconnected in this way. Nothing can therefore be committed before every
member knows which cluster it belongs to.

A cluster that is restored from a snapshot starts in the same way. In that case the first map follows the snapshot, and
only the founder has a seat in it. The others get theirs when they have caught up.

Labels such as H4 refer to the PySyncObj defects that docs/internals/divergence.md lists.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable

from raftstore.members import read_map_entry
from raftstore.raft.journal import NEW_MAP, DiskState
from raftstore.raft.messages import Message
from raftstore.raft.pysyncobj_adapter import CANDIDATE, FOLLOWER, LEADER, InvariantViolation, SyncObjAdapter

LONG_AGO_NS = -(1 << 62)  # earlier than any clock reading
ORDINARY_FAILURES = 3  # This many elections may fail by chance. After that, a node backs off.
DOUBLINGS_MAX = 12  # enough to get from the shortest timeout that a cluster can have to the longest
CALM_NS = 10_000_000_000  # A follower forgets failed elections if it hears from a leader this long after the last one.
STAND_BACK_TIMEOUTS = 3  # how many election timeouts in a row a node that stands back leaves to the others
BOOTSTRAP_INDEX = BOOTSTRAP_TERM = 1  # the log index and term of the first cluster map


class Elections(SyncObjAdapter, ABC):
    """The layer of the Raft node that campaigns and votes."""

    def _prepare_elections(self, cluster_ms: Callable[[], int | None]) -> None:
        """Set the attributes of this layer. PySyncObj's constructor uses some of them, so this must run before it."""
        self._cluster_ms = cluster_ms
        self.is_installing = False  # whether the state is being restored from a received snapshot
        self._election_deadline_ns = 0  # when this node campaigns, unless it hears from a leader first
        self._refuses_votes_until_ns = LONG_AGO_NS  # until when it has promised its leader to grant no votes
        self.lacks_address = False  # whether this process has never had the address to which it binds
        self.stands_back = False  # whether it campaigns only if no other node wins
        self._timeouts = 0  # how many election timeouts have passed since it last heard from a leader
        self._is_campaigning = False  # whether it has requested votes, and has had no leader since
        self._failures = 0  # how many of its recent campaigns and terms as leader have timed out
        self._failed_ns = LONG_AGO_NS  # when the last one did
        self._transfer_vote_ns = LONG_AGO_NS  # when it last took part in an election for a leadership transfer
        self._pre_vote_round = 0
        self._pre_votes: set[str] = set()  # the nodes that granted a pre-vote in this round
        self._votes: set[str] = set()  # the votes for this node in this term. A set, so none counts twice (H4).
        # A new leader must know how long the cluster was leaderless, so voters that know the cluster time report it.
        # This is the latest time that any of them reported, or None if none of them knew it.
        self.voter_time_ms: int | None = None

    # --- what the layers above implement --------------------------------------------------------------
    @abstractmethod
    def _lead(self, now: int) -> None: ...

    # --- timing -----------------------------------------------------------------------------------------
    @property
    def effective_timeout_ns(self) -> int:
        """This node's minimum wait for peers: the minimum election timeout, or longer while elections keep failing."""
        timeout_ns = self.timing.election_timeout_min_ns
        doublings = min(self._failures - ORDINARY_FAILURES, DOUBLINGS_MAX)
        if doublings <= 0:
            return timeout_ns
        return max(timeout_ns, min(timeout_ns << doublings, self.timing.backoff_max_ns))

    def _note_failure(self, now: int) -> None:
        """Count a campaign or a term as leader that ended because a majority did not respond in time."""
        self._is_campaigning = False
        self._failures += 1
        self._failed_ns = now

    def _note_leader(self, now: int) -> None:
        """End the campaign, because this node has heard from a leader. A leader keeps its backoff all term."""
        self._is_campaigning = False
        self._timeouts = 0
        if now - self._failed_ns > CALM_NS:
            self._failures = 0

    def _reset_election_deadline(self, now: int) -> None:
        low = self.effective_timeout_ns
        high = self.timing.election_timeout_max_ns
        if self._failures > ORDINARY_FAILURES:
            high = max(high, 2 * low)  # The two timeouts may be so close that the vote splits every time.
        self._election_deadline_ns = now + self.rng.randint(low, high)

    def _tick_election(self, now: int) -> None:
        if self.role == LEADER or now < self._election_deadline_ns:
            return
        if self._is_campaigning:
            self._note_failure(now)
        self._reset_election_deadline(now)
        self._set_role(FOLLOWER, None)  # No word from a leader in time, so this node refuses its callers from now on.
        self._timeouts += 1
        if self._may_campaign() and (not self.stands_back or self._timeouts > STAND_BACK_TIMEOUTS):
            self._start_pre_vote(now)

    def _may_campaign(self) -> bool:
        """Whether this node could win an election and then serve.

        The disk matters because a vote for oneself must be persisted too. A node with a stalled disk would start a new
        term in memory only. When the disk recovers, that term would depose a healthy leader.
        """
        is_fit = self.has_seat and not self.is_installing and self.journal.disk < DiskState.STALLED
        if self.is_bootstrapping:
            is_fit = is_fit and self.is_founder and self._all_have_first_map()
        return is_fit and not self.lacks_address and self.sees_majority()

    # --- bootstrap --------------------------------------------------------------------------------------
    @property
    def is_bootstrapping(self) -> bool:
        """Whether the log ends with the first cluster map, so that this cluster has never had a leader."""
        journal = self.journal
        is_first = journal.map is not None and journal.map.version == 1
        return is_first and journal.ends_with_map

    @property
    def is_founder(self) -> bool:
        """Whether this member bootstrapped the cluster, or must finish doing so. It is the one with the smallest id."""
        return self.has_seat and self.self_id == min(self.seats)

    def _all_have_first_map(self) -> bool:
        """Whether all other members are connected and have this cluster's id, so that the founder may campaign."""
        return all(self.is_connected(p) and self.peers[p].cluster_id == self.cluster_id for p in self.peer_ids)

    def bootstrap_cluster(self, payload: bytes) -> None:
        """Bootstrap a new cluster with this map entry. This node's log must be empty, and the map must seat it."""
        self._store_first_map(payload)
        for peer in self.peer_ids:
            self._continue_bootstrap(peer)
        self._election_deadline_ns = self.clock.now_ns()

    def _store_first_map(self, payload: bytes) -> None:
        if self.journal.last_index > 0:
            raise InvariantViolation("a cluster would be bootstrapped on a log that is not empty")
        if self.term < BOOTSTRAP_TERM:
            self._set_term(BOOTSTRAP_TERM, None)
        self._add(NEW_MAP + payload, BOOTSTRAP_INDEX, BOOTSTRAP_TERM)

    def _continue_bootstrap(self, peer: str) -> None:
        """Send the first cluster map to a member that does not have it yet. If all have it, campaign immediately.

        The founder calls this for each new connection, so an interrupted bootstrap continues after a restart.
        """
        if not self.is_bootstrapping or not self.is_founder or not self.is_connected(peer):
            return
        if not self.peers[peer].cluster_id:
            self._send(peer, "first_map", entry=self.journal[-1][0][1:])
        elif self._all_have_first_map():
            self._election_deadline_ns = self.clock.now_ns()

    def _on_first_map(self, peer: str, message: Message, now: int) -> None:
        """Store the first cluster map, unless this node already has a log. Its next hello serves as the response."""
        entry = read_map_entry(message["entry"])
        member = None if entry is None else entry.cluster_map.member(self.self_id)
        if self.journal.last_index == 0 and member is not None and member.store_id in (0, self.store_id):
            self._store_first_map(message["entry"])

    def _promise_to_leader(self, now: int, election_timeout_min_ns: int) -> None:
        """Grant no votes for the minimum election timeout. Every response to a leader makes this promise.

        The leader relies on it when it serves lease reads.
        """
        self._refuses_votes_until_ns = max(self._refuses_votes_until_ns, now + election_timeout_min_ns)

    def _may_have_heard_leader(self, now: int) -> None:
        """At startup, honor the promise that the previous process may have just made to a leader.

        A leader relies only on nodes that have acknowledged an entry of its term, so one without entries owes nothing.
        """
        if self.journal.last_index and not self.is_bootstrapping:
            self._promise_to_leader(now, self.timing.election_timeout_min_ns)

    def _hears_leader(self, now: int) -> bool:
        """Whether this node must refuse votes and pre-votes, because a leader relies on it. Transfers are exempt."""
        # A leader always refuses. If it has lost its majority, it steps down on its own.
        return self.role == LEADER or now < self._refuses_votes_until_ns

    # --- campaigning ---------------------------------------------------------------------------------------
    def _start_pre_vote(self, now: int) -> None:
        """Ask the others whether this node would win. This changes nothing on disk, on any node."""
        self._is_campaigning = True
        self._pre_vote_round += 1
        self._pre_votes = {self.self_id}
        if self.quorum == 1:
            self._campaign(now, transfer=False)
            return
        self._ask_voters("pre_vote", term=self.term + 1, round=self._pre_vote_round)

    def _on_pre_vote(self, peer: str, message: Message, now: int) -> None:
        granted = not self._hears_leader(now) and message["term"] > self.term and self._is_up_to_date(message)
        if granted and peer > self.self_id:
            self._pre_vote_round += 1  # This node yields. Responses to its own request no longer count.
        self._send(peer, "pre_vote_response", granted=granted, round=message["round"])

    def _on_pre_vote_response(self, peer: str, message: Message, now: int) -> None:
        if self._follow_higher_term(message["term"]):
            return
        if message["round"] != self._pre_vote_round or self.role == LEADER or not message["granted"]:
            return
        if not self._may_campaign():
            return  # Since it asked, this node has lost its connections, or its log is being replaced.
        if self._is_seated(peer):
            self._pre_votes.add(peer)
        if len(self._pre_votes) >= self.quorum and not self._hears_leader(now):
            self._pre_vote_round += 1  # Responses that are still in flight must not start another election.
            self._campaign(now, transfer=False)

    def _campaign(self, now: int, *, transfer: bool) -> None:
        """Start a new term, vote for this node, and ask the others for their votes."""
        self._reset_election_deadline(now)
        if transfer:
            self._transfer_vote_ns = now
        self._set_role(CANDIDATE, None)
        self._set_term(self.term + 1, self.self_id)
        self._votes = {self.self_id}
        self.voter_time_ms = None
        if self.quorum == 1:
            self._lead(now)
            return
        self._ask_voters("request_vote", transfer=transfer)

    def _ask_voters(self, kind: str, **fields: object) -> None:
        """Send this log's last index and term to all nodes whose votes would count."""
        for peer in self.peer_ids:
            if self._is_seated(peer):
                last = {"last_log_index": self.journal.last_index, "last_log_term": self.journal.last_term}
                self._send(peer, kind, **last, **fields)

    # --- voting ------------------------------------------------------------------------------------------
    def _is_up_to_date(self, message: Message) -> bool:
        """Whether the candidate's log holds everything that may be committed (Raft paper, section 5.4.1)."""
        theirs = (message["last_log_term"], message["last_log_index"])
        return bool(theirs >= (self.journal.last_term, self.journal.last_index))

    def _on_request_vote(self, peer: str, message: Message, now: int) -> None:
        if self._hears_leader(now) and not message["transfer"]:
            return  # The candidate's term is not adopted either, because that would depose the leader.
        self._follow_higher_term(message["term"])
        granted = (
            message["term"] == self.term
            and self.role == FOLLOWER
            and self.journal.voted_for in (None, peer)
            and self._is_up_to_date(message)
        )
        if granted:
            self._set_term(self.term, peer)  # The outbox holds the response back until this vote is on disk.
            self._reset_election_deadline(now)
            if message["transfer"]:
                self._transfer_vote_ns = now
        known_ms = self._cluster_ms()
        self._send(peer, "response_vote", granted=granted, anchored=known_ms is not None, cluster_ms=known_ms or 0)

    def _on_response_vote(self, peer: str, message: Message, now: int) -> None:
        if self._follow_higher_term(message["term"]):
            return
        if self.role != CANDIDATE or message["term"] != self.term or not message["granted"]:
            return
        if not self._is_seated(peer):
            return
        self._votes.add(peer)
        if message["anchored"]:
            self.voter_time_ms = max(self.voter_time_ms or 0, message["cluster_ms"])
        if len(self._votes) >= self.quorum:
            self._lead(now)

    def _follow_higher_term(self, term: int) -> bool:
        """Adopt `term` if it is higher than this node's, with no known leader yet. Returns whether it was higher.

        Every node does this immediately (Raft paper, section 5.1), so an old leader steps down when it sees a new term.
        """
        if term <= self.term:
            return False
        self._step_down()
        self._pre_vote_round += 1  # Late pre-votes would start an election that deposes the leader of this term.
        self._set_term(term, None)
        return True

    def _step_down(self) -> None:
        self._set_role(FOLLOWER, None)
