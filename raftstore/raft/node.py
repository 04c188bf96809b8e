"""The complete Raft node. It uses no sockets, files or threads, and no clock other than the one passed in.

`HardenedSyncObj` is PySyncObj's `SyncObj` with its defects fixed. `raftstore/core/core.py` uses it like this:

- It passes in what happens: `receive` for a message, `on_durable` when something is on disk, `peer_connected` and
  `peer_disconnected` for the connections, and `propose` for a new entry.
- It calls `step` after each group of such events, and at the latest at `next_deadline_ns`. A step checks the timers,
  sends what the others need, and applies committed entries.
- It gets the results through what it passed to the constructor: messages through `transport`, changes of the log
  through `journal`, and committed entries through `apply`.

When the node sees something that is impossible in a correct cluster, it raises `InvariantViolation`. The caller must
stop the node then, because continuing could create two owners or lose data.

All methods run on the node's event loop. The one exception is `holds_read_lease`, which any thread may call.
"""

from collections.abc import Callable
from random import Random

from pysyncobj.transport import Transport

from raftstore.members import ClusterMap
from raftstore.protocol.codec import MalformedMessage
from raftstore.raft.journal import NEW_MAP, NO_OP, REGULAR, HardenedJournal
from raftstore.raft.messages import Message
from raftstore.raft.pysyncobj_adapter import FOLLOWER, LEADER, RaftPeer, RaftTiming
from raftstore.raft.replication import PROBE, SNAPSHOT, Progress
from raftstore.raft.snapshots import Snapshots, SnapshotStore
from raftstore.status import PeerReplication
from raftstore.system.clock import Clock

# A peer whose term is further ahead is disconnected (MALFORMED_MESSAGE). No member can have missed this many elections,
# because they would take more than 40 years.
TERM_LEAP_MAX = 1 << 32
ROUTINE = frozenset({"append_entries", "next_node_idx", "heartbeat", "heartbeat_response"})  # see `has_work`

Apply = Callable[[int, int, bytes], object]  # Gets index, term and payload of an entry. An empty entry has no payload.


class HardenedSyncObj(Snapshots):
    """One node of a Raft cluster. `store_id` is the random number of its data directory.

    `apply` gets each committed entry once and in order, and must never raise. `before_applying` is called before that,
    so that the caller can send what is ready. `cluster_ms` returns the cluster time, or None while this node does not
    know it. `timing_of` returns the timeouts and limits that follow from a cluster map, or those that apply before
    bootstrap.
    """

    def __init__(
        self,
        self_id: str,
        store_id: int,
        *,
        clock: Clock,
        rng: Random,
        journal: HardenedJournal,
        transport: Transport,
        snapshots: SnapshotStore,
        apply: Apply,
        timing_of: Callable[[ClusterMap | None], RaftTiming] = lambda _: RaftTiming(),
        before_applying: Callable[[], None] = lambda: None,
        cluster_ms: Callable[[], int | None] = lambda: 0,
    ) -> None:
        self.self_id = self_id
        self.store_id = store_id
        self.clock = clock
        self.rng = rng
        self.journal = journal
        self._apply = apply
        self._before_applying = before_applying
        self._transfer_target: str | None = None  # the target of the leadership transfer in progress
        self._transfer_until_ns = 0  # when this node aborts the transfer
        self._transfer_due_ns = 0  # when it next sends `timeout_now` to that member
        self.hides_transfers = False  # whether `has_quorum` stays true during the election of a leadership transfer
        self._seen: tuple[int, int, str | None] | None = None  # role, term and leader at the end of the last step
        self._prepare_elections(cluster_ms)
        self._prepare_replication()
        self._prepare_reads()
        self._prepare_snapshots(snapshots)
        super().__init__(transport, timing_of)
        self._may_have_heard_leader(clock.now_ns())
        self._reset_election_deadline(clock.now_ns())

    # --- inputs ------------------------------------------------------------------------------------------
    def receive(self, peer_id: str, message: Message) -> None:
        """Handle a message from another node, as returned by `decode` in messages.py.

        Messages are accepted only from nodes of the same cluster, or from those that do not belong to any yet (H4).
        Call `step` after the last message of a group, if `has_work` is true. Raises MalformedMessage if the message's
        term is impossible, in which case the message has had no effect.
        """
        self._check_term(message)
        peer = self.peers.get(peer_id)
        if peer is None or (self.cluster_id and peer.cluster_id not in ("", self.cluster_id)):
            return
        kind = message["type"]
        getattr(self, f"_on_{kind}")(peer_id, message, self.clock.now_ns())
        if kind not in ROUTINE:
            self._seen = None  # This makes `has_work` true, so that a step follows.

    def _check_term(self, message: Message) -> None:
        """Refuse a message whose term is absurdly high.

        A node stores the highest term that it sees, and passes it on to the others. After the maximum term there could
        be no more elections, so a single bad message would disable the cluster forever.
        """
        if message["term"] - self.term > TERM_LEAP_MAX:
            raise MalformedMessage(
                f"the message says that the term is {message['term']}, but this node is in term {self.term}, and there "
                "cannot have been that many elections in the meantime; the message was ignored; check the memory and "
                "the disk of its sender, and who else may have the sender's key"
            )

    def peer_connected(self, peer_id: str, store_id: int, cluster_id: str) -> None:
        """Handle a new connection, and record the data directory and the cluster that the peer reported.

        The caller guarantees that no message from the previous connection arrives after this call. Otherwise a response
        from a previous process could be credited to the new one.
        """
        peer = self.peers.setdefault(peer_id, RaftPeer(peer_id))
        peer.store_id = store_id
        peer.cluster_id = cluster_id
        self._SyncObj__onNodeConnected(peer)
        self._count_seats()
        self._restart_probes(peer_id)
        self._continue_bootstrap(peer_id)

    def peer_disconnected(self, peer_id: str) -> None:
        """Handle a peer disconnect."""
        self._SyncObj__onNodeDisconnected(self.peers[peer_id])
        self._count_seats()
        if peer_id not in self.peer_ids:
            del self.peers[peer_id]
        if self.leader_id == peer_id:
            self._set_role(self.role, None)  # The leader is unreachable, so this node refuses its callers right away.

    def on_durable(self, job: int) -> None:
        """Record that storage has everything up to this job on disk. This can commit entries."""
        self.journal.mark_durable(job)
        self._advance_commit()

    # --- the step ------------------------------------------------------------------------------------------
    def step(self) -> None:
        """Do whatever is due: campaign or send heartbeats, apply committed entries, send entries to followers."""
        now = self.clock.now_ns()
        self._tick_election(now)
        if self.role == LEADER:
            self._tick_leader(now)
            self._tick_transfer(now)
            self._confirm_reads()
        if self.last_applied < self.commit_index and not self.is_installing:
            # Applying takes a while. The followers can work in parallel if they get their messages first.
            self._flush_appends(now)
            self._before_applying()
            self._apply_committed()
        self._renew_read_lease(now)
        self._flush_reads(now)
        self._flush_appends(now)
        self._seen = (self.role, self.term, self.leader_id)

    def has_work(self, sender: str) -> bool:
        """Return whether a step is useful after a message from `sender`. Most follower responses leave nothing to do.

        A step is always useful after a message that is not in `ROUTINE`. Timers do not count here, because the caller
        runs a step at `next_deadline_ns` in any case. A response that commits nothing changes only what its own sender
        should get, so this does not look at the other followers.
        """
        if self._seen != (self.role, self.term, self.leader_id) or self.last_applied < self.commit_index:
            return True
        if self.role != LEADER:
            return False
        return bool(self._reads or self._transfer_target or self.journal.unsubmitted) or self._has_to_send(sender)

    def next_deadline_ns(self) -> int:
        """Return when `step` must run at the latest, by this node's clock. That is now if entries can be applied."""
        if self.last_applied < self.commit_index and not self.is_installing:
            return self.clock.now_ns()
        if self.role != LEADER:
            return self._election_deadline_ns
        index, until_ns = self._lone_entry
        return min(until_ns, self._heartbeat_due_ns) if index > self.commit_index else self._heartbeat_due_ns

    def _apply_committed(self) -> None:
        """Apply committed entries in order, each exactly once, up to the limit for one step."""
        count = min(self.commit_index - self.last_applied, self.timing.apply_entries_max)
        left_bytes = self.timing.apply_bytes_max
        for command, index, term in self._SyncObj__getEntries(self.last_applied + 1, count):
            if left_bytes <= 0:
                break
            left_bytes -= len(command)
            self.last_applied = index  # Before the call, so that nothing can apply the entry a second time (H8).
            self._apply(index, term, b"" if command[:1] == NO_OP else command[1:])

    # --- proposals ------------------------------------------------------------------------------------------
    def propose(self, payload: bytes) -> int | None:
        """Append an entry if this node is the leader. Returns its index, or None if `takes_proposals` is False.

        The entry is not committed yet and can still be lost. It is safe once `apply` gets it. Raises ValueError if
        `payload` is larger than `RaftTiming.entry_bytes_max`.
        """
        if len(payload) > self.timing.entry_bytes_max:
            raise ValueError(
                f"the entry has {len(payload)} bytes, but at most {self.timing.entry_bytes_max} are allowed; this is a "
                "bug in raftstore"
            )
        if not self.takes_proposals:
            return None
        return self._append_own(REGULAR + payload)

    def propose_map(self, payload: bytes) -> int | None:
        """Append an entry with a new cluster map, which takes effect immediately. Returns the same as `propose`.

        The caller has checked `raftstore.members.why_not_change`.
        """
        return self._append_own(NEW_MAP + payload) if self.takes_proposals else None

    @property
    def takes_proposals(self) -> bool:
        """Whether `propose` would add an entry now.

        That requires a leader that is up to date and not transferring leadership, and whose write backlog is not full.
        """
        return self.is_leader_ready and self._transfer_target is None and self.journal.has_room

    # --- leadership -------------------------------------------------------------------------------------------
    def _step_down(self) -> None:
        """Stop being leader or candidate, and become a follower with no known leader.

        The role changes first, so the callback of a failed read already sees a node that is not the leader.
        """
        super()._step_down()
        self._transfer_target = None
        self.read_lease_until_ns = 0
        self._fail_reads()
        self._progress = {}

    def transfer_leadership(self, target: str | None = None) -> str | None:
        """Transfer leadership to another member (dissertation, section 3.10).

        Without `target`, this chooses the eligible member with the longest log. Returns the id of the chosen member, or
        None if no member is eligible or this node is not the leader. This node refuses proposals until the target has
        taken over or the maximum election timeout has passed.
        """
        if self.role != LEADER:
            return None
        able = {p: progress.match for p, progress in self._progress.items() if self._is_eligible(p)}
        if not able or (target is not None and target not in able):
            return None
        chosen = target if target is not None else max(sorted(able), key=lambda p: able[p])
        self._transfer_target = chosen
        self._transfer_due_ns = self.clock.now_ns()
        self._transfer_until_ns = self._transfer_due_ns + self.timing.election_timeout_max_ns
        return chosen

    def _is_eligible(self, peer: str) -> bool:
        """Whether a member can take over now: it is connected, has a seat, responds, and reports a healthy disk."""
        progress = self._progress[peer]
        is_heard = self.clock.now_ns() - progress.received_ns <= self.effective_timeout_ns
        return self.is_connected(peer) and progress.votes and progress.disk_is_fine and is_heard

    def _tick_transfer(self, now: int) -> None:
        if self._transfer_target is None or self.role != LEADER:
            return
        if now >= self._transfer_until_ns or self._transfer_target not in self._progress:
            # The target did not take over in time, or is no longer a member, so this node stays the leader.
            self._transfer_target = None
        elif self._progress[self._transfer_target].match == self.journal.last_index and now >= self._transfer_due_ns:
            self._transfer_due_ns = now + self.timing.heartbeat_interval_ns
            # Voters will vote for the target even though they have just heard from this leader. It must therefore stop
            # serving lease reads, even if the target does nothing, because the message may arrive at any time.
            self._has_sent_timeout_now = True
            self.read_lease_until_ns = 0
            self._send(self._transfer_target, "timeout_now")

    def _on_timeout_now(self, peer: str, message: Message, now: int) -> None:
        asked_by_leader = message["term"] == self.term and self.leader_id == peer and self.role == FOLLOWER
        if asked_by_leader and self._may_campaign():
            self._campaign(now, transfer=True)

    # --- what the node shows ------------------------------------------------------------------------------------
    @property
    def is_transferring(self) -> bool:
        """Whether this leader is transferring leadership."""
        return self._transfer_target is not None

    @property
    def has_quorum(self) -> bool:
        """Whether this node has a leader and is connected to a majority. It may learn of a loss only later."""
        return (self.leader_id is not None or self._expects_leader()) and self.sees_majority()

    def _expects_leader(self) -> bool:
        """Whether a transfer is about to produce a leader, so that operations can wait for it instead of failing."""
        until_ns = self._transfer_vote_ns + self.timing.election_timeout_min_ns
        return self.hides_transfers and self.clock.now_ns() < until_ns

    def caught_up(self) -> set[tuple[str, int]]:
        """Return (node, store id) of all directories that are connected and hold the log of this leader.

        That means that, at some point within the last election timeout, a directory had everything that was committed
        one heartbeat earlier.
        """
        self._note_caught_up()
        since_ns = self.clock.now_ns() - self.effective_timeout_ns
        able = {
            (p, v.store_id) for p, v in self._progress.items() if self.is_connected(p) and v.caught_up_ns > since_ns
        }
        return able | {(self.self_id, self.store_id)}

    def answer_times_ns(self) -> dict[str, int]:
        """Return how long each connected voter took to acknowledge the newest entries of this leader."""
        return {
            peer: progress.answer_ns
            for peer, progress in self._progress.items()
            if progress.is_reliable and self.is_connected(peer)
        }

    def peer_status(self) -> list[PeerReplication]:
        """Return one row for each other member, for the status and metrics.

        A leader also reports each member's replication progress. Other nodes only know whether the member is connected.
        """
        now = self.clock.now_ns()
        rows = []
        for peer in self.peer_ids:
            progress = self._progress.get(peer)
            row: PeerReplication = {"node": peer, "connected": self.is_connected(peer)}
            if progress is not None:
                row["match_index"] = progress.match
                row["lag"] = self.journal.last_index - self._last_known_index(peer, progress)
                row["last_contact_ms"] = (now - progress.received_ns) // 1_000_000
                row["voter"] = progress.votes
                if progress.state == SNAPSHOT:
                    row["snapshot_bytes"] = progress.snapshot_acked
            rows.append(row)
        return rows

    def _last_known_index(self, peer: str, progress: Progress) -> int:
        """Return how far a peer's log was last known to go. Only the status may use this, because it proves nothing."""
        if progress.match or progress.state != PROBE:
            return progress.match
        last_leader, received = self.last_leader
        return max(progress.previous_match, received if peer == last_leader else 0)
