"""The leader's duties: it appends all nodes' operations to the log, and keeps the state machine tidy.

Each node sends its operations in packed groups. The leader joins the pending groups into one batch, which becomes one
log entry. It does not unpack the groups, except to check their structure. Only a few entries may be in flight at a
time, and operations accumulate in the meantime. A busy cluster therefore writes large entries, while a lone operation
is proposed immediately. Only frequent renewals briefly wait for each other, so that an idle cluster writes one entry
for all of them.

The leader stamps each entry with cluster time. This is the only way that cluster time advances, and all replicas decide
by this stamp instead of their own clocks.

A leader may not know the cluster time, because its process has not yet applied an entry that was created during its own
lifetime. That is the case after the whole cluster was down. It then starts with a **resume batch**. When the machine
applies it, every unexpired lease restarts at its full length. A process that survived the outage thus cannot lose its
sessions while it is still acting for them, even though no clock measured the outage.

If cluster time simply continued after such a stop, sessions would outlive their TTL. So a voter that kept running
reports cluster time with its vote, and otherwise the resume batch jumps by the wall time since the last entry. Without
the restart of the leases, that jump would end leases whose leaseholders may still be running.

The leader also proposes an operation that no caller asks for: a sweep of overdue sessions. When a node's lease expires,
it proposes a sweep even if no session is due. That entry carries its timestamp to all nodes, which is how they notice
the loss.
"""

from collections import deque

from raftstore.core.lease import OWN_TIMEOUT_MS, AnyCore
from raftstore.core.proposals import Request, Ticket
from raftstore.core.renewals import are_frequent
from raftstore.ownership.batches import is_renewal, is_well_formed_group, join_batch
from raftstore.ownership.machine import STAMP_LEAP_MAX_MS
from raftstore.ownership.nodes import removable
from raftstore.ownership.records import acts_until_ms, is_lost
from raftstore.protocol import ops
from raftstore.raft.pysyncobj_adapter import LEADER

# With this many entries in flight, operations accumulate for the next one. Raising it needs a new protocol level,
# because nodes infer from it which entries of their logs are committed (forgotten.py).
ENTRIES_IN_FLIGHT_MAX = 4
FORWARDED_GROUPS_MAX = 64  # how many groups from other nodes may be queued here. Further ones must be resent later.
RENEWALS_GATHER_MS = 10  # how long frequent renewals wait for those of the other nodes
FORGET_AFTER_MS = 10_000  # A follower works through its due index this far behind. If it is elected, it has the rest.
# How many more sweeps a tick may propose to forget tombstones early. One alone would be slower than logins can be.
EXTRA_SWEEPS_MAX = 3
GROUP_HEADER_BYTES = 128  # the maximum overhead of a group beyond its operations, or of a batch beyond its groups


class LeaderDuties:
    """Batches operations, resumes cluster time, and sweeps.

    Every node has one, but it does nothing unless the node is the leader. Only the node's event loop uses it.
    """

    def __init__(self, core: AnyCore) -> None:
        self._core = core
        self._clock = core.clock
        self._cluster_clock = core.cluster_clock
        self._raft = core.raft
        self._replica = core.replica
        self.forwarded: deque[tuple[bytes, int, str]] = deque()  # (group, number of operations, sender)
        self._resume_term = 0  # the term in which this node has proposed a resume batch
        self._sweeps: list[Ticket] = []  # the latest sweeps. The next may start once these are answered.
        self.gathers_until_ns = 0  # when renewals stop waiting for others, or 0 if none are waiting
        self.batches = 0
        self.batched_ops = 0

    # --- ops of other nodes --------------------------------------------------------------------------------
    def accept_forwarded(self, group: bytes, node_id: str, incarnation: int) -> bool:
        """Accept a group of operations from another node. Returns False if the sender must retry later.

        Only the structure and the sender are checked here. Every replica checks the operations when it applies them.
        """
        if (
            not self._raft.is_leader_ready
            or not self._raft.journal.has_room
            or len(self.forwarded) >= FORWARDED_GROUPS_MAX
        ):
            return False
        limits = self._core.config.limits
        ops = is_well_formed_group(group, node_id, incarnation, limits.batch_ops_max)
        if ops is None or len(group) > limits.entry_bytes_max:
            return False
        self.forwarded.append((group, ops, node_id))
        return True

    # --- batches ---------------------------------------------------------------------------------------------
    def propose(self) -> bool:
        """Propose what is pending, unless too many entries are in flight. Returns whether an entry was added."""
        raft = self._raft
        if raft.role != LEADER:
            self.forwarded.clear()  # Their senders will learn of the new leader and resend them.
            return False
        if not raft.takes_proposals:
            return False
        if not self._cluster_clock.is_live:
            return self._resume()
        if self._awaits_renewals():
            return False
        self.gathers_until_ns = 0
        proposed = False
        while raft.journal.last_index - raft.last_applied < ENTRIES_IN_FLIGHT_MAX:
            groups, ops, senders = self._gather()
            if not groups:
                break
            index = raft.propose(join_batch(self.stamp_ms(), self._clock.wall_ms(), None, groups))
            if index is None:
                break
            for sender in senders:
                raft.want_commit(sender, index)  # Its callers are waiting, so it must learn of the commit promptly.
            self.batches += 1
            self.batched_ops += ops
            proposed = True
        return proposed

    def _awaits_renewals(self) -> bool:
        """Return whether only frequent renewals are pending, and more of them are expected shortly."""
        core = self._core
        machine = self._replica.machine
        waiting = len(self.forwarded) + core.proposals.unsent_count
        timing = core.config.timing
        if not 0 < waiting < len(machine.nodes) or not are_frequent(timing.lease_ttl_ms, timing.short_lease_ms):
            return False
        if core.proposals.has_unsent_work or not all(is_renewal(group) for group, _, _ in self.forwarded):
            return False
        now_ns = self._clock.now_ns()
        self.gathers_until_ns = self.gathers_until_ns or now_ns + RENEWALS_GATHER_MS * 1_000_000
        leaseholders = sum(not is_lost(node, machine.clock_ms) for node in machine.nodes.values())
        return waiting < leaseholders and now_ns < self.gathers_until_ns

    def stamp_ms(self) -> int:
        """Return the cluster time for the next entry. It never goes backward."""
        return max(self._replica.machine.clock_ms, self._cluster_clock.now_ms())

    def _gather(self) -> tuple[list[bytes], int, list[str]]:
        """Return groups for one batch, how many operations they have, and which other nodes sent them."""
        limits = self._core.config.limits
        room = limits.entry_bytes_max - GROUP_HEADER_BYTES
        ops_max = limits.batch_ops_max
        own, total = self._core.exchange.take_group(ops_max, room)
        groups = [own] if own else []
        senders: list[str] = []
        room -= len(own)
        while self.forwarded and (total < ops_max or not senders):
            group, ops, sender = self.forwarded[0]
            if len(group) > limits.entry_bytes_max:  # The limit has since been lowered, so the group must be split.
                self.forwarded.popleft()
                self._core.exchange.send(sender, {"type": "forward_refused"})
                continue
            # The first one is taken even if there is no room. Otherwise others could not renew their leases while this
            # node is busy with its own callers.
            if senders and (len(group) > room or total + ops > ops_max):
                break
            self.forwarded.popleft()
            groups.append(group)
            senders.append(sender)
            room -= len(group)
            total += ops
        return groups, total, senders

    def _resume(self) -> bool:
        """Propose the resume batch, which restarts cluster time. Returns whether this call proposed it.

        If one of this leader's voters stayed up through the leaderless period, it knows the cluster time and sent it
        with its vote. Otherwise the whole cluster was down, and the wall clock determines how far cluster time jumps.
        """
        raft = self._raft
        machine = self._replica.machine
        if self._resume_term == raft.term:
            return False
        jump_ms = 0
        if raft.voter_time_ms is None:
            limit = int(machine.params["clock_resume_max_ms"])
            jump_ms, notice = self._cluster_clock.resume_jump_ms(machine.last_wall_ms, limit)
            if notice is not None:
                self._core.observer.report("CLOCK_NOT_RESUMED", notice)
        voter_time_ms = raft.voter_time_ms or 0
        if voter_time_ms - machine.clock_ms > STAMP_LEAP_MAX_MS:
            self._core.observer.report(
                "CLOCK_NOT_RESUMED",
                f"a voter reports a cluster time of {voter_time_ms} ms, but the last log entry is from "
                f"{machine.clock_ms} ms, so that is impossible; it was ignored; check the memory of the other nodes",
            )
            voter_time_ms = 0
        # The jump covers all the time since the last entry, including what this node's own clock has counted.
        stamp_ms = machine.clock_ms if jump_ms else max(self.stamp_ms(), voter_time_ms)
        batch = join_batch(stamp_ms, self._clock.wall_ms(), jump_ms, [])
        if raft.propose(batch) is None:
            return False
        self._resume_term = raft.term
        return True

    # --- housekeeping ------------------------------------------------------------------------------------------
    def lapses_ns(self, now_ns: int) -> list[int]:
        """Return when each node's lease expires, by this node's clock. Only a leader has to act at these times."""
        now_ms = self._cluster_clock.at_ms(now_ns)
        nodes = self._replica.machine.nodes.values() if self._raft.is_leader_ready else ()
        return [now_ns + (acts_until_ms(node) - now_ms) * 1_000_000 for node in nodes]

    def tick(self) -> None:
        """Propose a sweep if sessions are due, if a lease has expired, or if a removed node can be forgotten."""
        raft = self._raft
        replica = self._replica
        if not raft.is_leader_ready or not replica.is_joined or not self._cluster_clock.is_live:
            replica.due.keep_up(replica.machine.clock_ms - FORGET_AFTER_MS)
            return
        if all(sweep.answer is not None for sweep in self._sweeps):
            sweep_max = min(ops.SWEEP_MAX, self._core.config.limits.entry_bytes_max // ops.CANDIDATE_BYTES_MAX)
            now_ms = self.stamp_ms()
            machine = replica.machine
            candidates = replica.due.due(now_ms, sweep_max, EXTRA_SWEEPS_MAX * sweep_max)
            nodes = machine.nodes.values()
            has_lost = any(is_lost(node, now_ms) and not is_lost(node, machine.clock_ms) for node in nodes)
            if candidates or has_lost or removable(machine, now_ms):
                parts = [candidates[at : at + sweep_max] for at in range(0, len(candidates), sweep_max)] or [[]]
                self._sweeps = [Ticket(Request(ops.sweep, (part,), OWN_TIMEOUT_MS)) for part in parts]
                for sweep in self._sweeps:
                    self._core.submit(sweep)
