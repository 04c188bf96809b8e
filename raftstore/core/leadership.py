"""Decides when a leader transfers leadership automatically, and to which node.

A node renews its lease only over its direct connection to the leader. If the link between two gateways fails, the
leader keeps its lease and the other gateway loses its own. In `floating` mode, these rules make sure that the survivor
is the gateway that should serve. The *holder* is the owner of the virtual IP.

1. **Step aside.** A witness, or a node that takes no lease, hands over immediately, because only a node that has
   joined can end expired sessions and leases. This is the only rule in a cluster without a virtual IP. Leadership then
   leaves only a witness, and a node that is stopping, has given up, has a disk problem or waits for a held member.
2. **Follow.** The leader hands over to the holder once a move has finished. If leadership has moved away from a holder,
   an operator or a failure caused that, so it returns only after a delay.
3. **Rescue.** If the leader has withdrawn from the holder's short lease and no majority follows, the holder is alive
   behind a broken link. The leader hands over to a voter that can still reach it. A witness then passes leadership on
   to the holder.
4. **Yield.** A leader that is healthier than the holder neither follows nor rescues it. A holder that is the leader
   hands over if it cannot reach a healthier gateway, which could otherwise never get a lease.

A move has finished when the holder has had the virtual IP and all clients for 3 s. The leader waits 30 s longer if
other nodes still own sessions, and the delay of a return is 30 s too. A transfer to the holder also waits for an idle
log, and for a lease that would outlast a failed attempt. Repeated attempts back off from 10 s to 320 s. Operations that
arrive during the vote wait for the new leader.

Because the holder leads, its death usually needs an election, which runs while its short lease expires. Without a short
lease the leader cannot tell a dead holder from a broken link. If the link then fails before leadership has followed,
the standby takes over.

These rules only start ordinary leadership transfers, and Raft is safe under any leader. They neither grant nor end a
lease, so they cannot create two owners.
"""

import logging
from collections.abc import Iterable
from typing import TYPE_CHECKING

from raftstore.members import ClusterMap
from raftstore.ownership.gateway_reports import Fitness, GatewayReport
from raftstore.ownership.records import ATTACHED, TERMINATED, NodeRecord, may_act_ms
from raftstore.protocol.gateway_names import ADDRESS

if TYPE_CHECKING:
    from raftstore.core.core import Core

log = logging.getLogger("raftstore.node")

SECOND_NS = 1_000_000_000
SETTLE_NS = 3 * SECOND_NS  # how long the holder must have owned all sessions before leadership follows it
REST_NS = 30 * SECOND_NS  # the same after a change of leader, or while other nodes still own sessions
WITNESS_WAIT_NS = 3 * SECOND_NS  # how long a witness keeps leading while the node that it prefers catches up
BACKOFF_MIN_NS = 10 * SECOND_NS
BACKOFF_MAX_NS = 320 * SECOND_NS


class TransferBackoff:
    """Doubles the delay after each attempt, and resets it once no attempt was needed for the maximum delay."""

    def __init__(self, now_ns: int) -> None:
        self.due_ns = now_ns
        self._pause_ns = BACKOFF_MIN_NS

    def note_attempt(self, now_ns: int) -> None:
        """Postpone the next attempt."""
        if now_ns >= self.due_ns + BACKOFF_MAX_NS:
            self._pause_ns = BACKOFF_MIN_NS
        self.due_ns = now_ns + self._pause_ns
        self._pause_ns = min(2 * self._pause_ns, BACKOFF_MAX_NS)


class Leadership:
    """Applies the rules above on one node. Only the node's event loop uses it."""

    def __init__(self, core: Core) -> None:
        self._core = core
        now_ns = core.clock.now_ns()
        self._term = core.raft.term
        self._term_since_ns = now_ns
        self._previous_leader: str | None = None  # the last leader other than this node
        self._holding: tuple[str, int] | None = None  # the holder, and the epoch of the virtual IP
        self._has_settled = False  # whether the holder has bound the virtual IP, and owns all sessions
        self._follow_at_ns = now_ns
        self._follow_backoff = TransferBackoff(now_ns)
        self._yield_backoff = TransferBackoff(now_ns)
        self._withdrawn_since_ns: int | None = None  # when this node withdrew from the holder's lease
        self._rescue_due_ns = now_ns

    def tick(self, now_ns: int) -> None:
        """Start a leadership transfer if a rule calls for one. Followers call this too, because they may lead next."""
        core = self._core
        self._watch_leader(now_ns)
        holder = self._watch_holder(now_ns)
        core.raft.hides_transfers = holder is not None  # Here they are routine, and no caller can foresee them.
        cluster_map = core.raft.journal.map
        if cluster_map is None or not core.raft.takes_proposals:
            return
        if core.is_witness:
            self._hand_over(self._targets_for_witness(cluster_map, holder, now_ns))
        elif core.lease.why_withheld is not None or core.raft.stands_back:
            self._hand_over(filter(self._serves, self._ready_owners(cluster_map)))
        elif holder is None:
            return
        elif holder.node_id == core.node_id:
            self._yield(cluster_map, now_ns)
        elif not self._is_fitter(core.node_id, than=holder.node_id):
            if holder.node_id in self._caught_up():
                self._follow(holder, now_ns)
            else:
                self._rescue(cluster_map, holder, now_ns)

    # --- what every node keeps track of ------------------------------------------------------------------------
    def _watch_leader(self, now_ns: int) -> None:
        raft = self._core.raft
        if raft.leader_id not in (None, self._core.node_id):
            self._previous_leader = raft.leader_id
        if raft.term != self._term:
            self._term = raft.term
            self._term_since_ns = now_ns
            self._follow_at_ns = now_ns + REST_NS

    def _watch_holder(self, now_ns: int) -> NodeRecord | None:
        """Return the holder, or None if the cluster has no virtual IP."""
        machine = self._core.replica.machine
        address = machine.sessions.get(ADDRESS)
        if address is None or address.state == TERMINATED:
            return None
        owned = machine.tally.owned
        has_settled = address.state == ATTACHED and owned.get(address.owner, 0) == sum(owned.values())
        holding = address.owner, address.epoch
        if holding != self._holding or has_settled != self._has_settled:
            self._note_move(now_ns, is_new_holder=holding != self._holding)
        self._holding = holding
        self._has_settled = has_settled
        if not self._core.short_lease.has_withdrawn(self._core.node_id, address.owner):
            self._withdrawn_since_ns = None
        elif self._withdrawn_since_ns is None:
            self._withdrawn_since_ns = now_ns
        return machine.nodes.get(address.owner)

    def _note_move(self, now_ns: int, *, is_new_holder: bool) -> None:
        """Wait for the move to settle. A new holder also ends the delay after a change of leader."""
        settled_ns = now_ns + SETTLE_NS
        self._follow_at_ns = settled_ns if is_new_holder else max(self._follow_at_ns, settled_ns)

    # --- the rules ---------------------------------------------------------------------------------------------
    def _targets_for_witness(self, cluster_map: ClusterMap, holder: NodeRecord | None, now_ns: int) -> list[str]:
        """Return the transfer targets for this witness, best first. The list is empty while the best one catches up.

        The previous leader comes last, because it has either failed or wanted to hand over.
        """
        core = self._core
        ready = self._ready_owners(cluster_map)
        if holder is None:
            return ready
        ready.sort(key=lambda owner: owner == self._previous_leader)
        if not self._lease_left_ms(holder.node_id) or self._withdrawn_since_ns is not None:
            return ready  # A takeover is due, and must not wait.
        preferred = [
            owner
            for owner in (*self._fitter_voters(cluster_map, than=holder.node_id), holder.node_id)
            if owner != self._previous_leader and core.raft.is_connected(owner)
        ]
        targets = [owner for owner in preferred if owner in ready]
        is_waiting = bool(preferred) and now_ns < self._term_since_ns + WITNESS_WAIT_NS
        return targets if is_waiting else targets + ready

    def _follow(self, holder: NodeRecord, now_ns: int) -> None:
        core = self._core
        due_ns = self._follow_at_ns if self._has_settled else self._follow_at_ns + REST_NS
        if now_ns < max(due_ns, self._follow_backoff.due_ns) or holder.draining:
            return
        is_idle = core.raft.last_applied == core.raft.journal.last_index
        if is_idle and self._outlasts_transfer(holder.node_id) and self._hand_over([holder.node_id]):
            log.info("%s transfers leadership to %s, which holds the virtual IP", core.node_id, holder.node_id)
            self._follow_backoff.note_attempt(now_ns)

    def _rescue(self, cluster_map: ClusterMap, holder: NodeRecord, now_ns: int) -> None:
        """Hand over to a voter that can reach the holder. The holder's logged lease bounds the attempts."""
        core = self._core
        timing = core.raft.timing
        if self._withdrawn_since_ns is None or now_ns < self._rescue_due_ns:
            return
        if now_ns < self._withdrawn_since_ns + timing.election_timeout_min_ns:
            return  # If the holder is dead, the other voters withdraw within this time.
        if self._lease_left_ms(holder.node_id) < core.config.timing.election_timeout_min_ms:
            return  # It is too late, and a transfer would only delay the takeover.
        seats = cluster_map.seats
        hearing = [voter for voter in seats if not core.short_lease.has_withdrawn(voter, holder.node_id)]
        if len(hearing) <= len(seats) // 2:
            return  # Without a majority the holder has no short lease, whoever leads.
        caught_up = self._caught_up()
        if target := self._hand_over(voter for voter in hearing if voter in caught_up):
            log.warning(
                "%s cannot reach %s, which holds the virtual IP and still has a majority, so it transfers leadership "
                "to %s; check the network between the two",
                core.node_id,
                holder.node_id,
                target,
            )
            self._rescue_due_ns = now_ns + 2 * timing.election_timeout_max_ns

    def _yield(self, cluster_map: ClusterMap, now_ns: int) -> None:
        core = self._core
        if now_ns < max(self._term_since_ns + SETTLE_NS, self._yield_backoff.due_ns):
            return
        fitter = self._fitter_voters(cluster_map, than=core.node_id)
        caught_up = self._caught_up()
        if not fitter or caught_up.intersection(fitter) or not self._outlasts_transfer(core.node_id):
            return
        if target := self._hand_over(voter for voter in cluster_map.seats if voter in caught_up):
            log.warning(
                "%s holds the virtual IP and cannot reach %s, which was healthier, so it transfers leadership to %s",
                core.node_id,
                " or ".join(fitter),
                target,
            )
            self._yield_backoff.note_attempt(now_ns)

    # --- helpers -----------------------------------------------------------------------------------------------
    def _hand_over(self, targets: Iterable[str]) -> str | None:
        """Start a transfer to the first of these nodes that can take over. Returns that node, or None."""
        return next((target for target in targets if self._core.raft.transfer_leadership(target)), None)

    def _caught_up(self) -> set[str]:
        """Return the nodes that could take over right away. Nothing commits during a transfer, so only they qualify."""
        return {node_id for node_id, _ in self._core.raft.caught_up()}

    def _ready_owners(self, cluster_map: ClusterMap) -> list[str]:
        caught_up = self._caught_up()
        return [owner for owner in _voting_owners(cluster_map) if owner in caught_up]

    def _lease_left_ms(self, node_id: str) -> int:
        """Return the time remaining on the node's logged lease, or 0."""
        core = self._core
        return may_act_ms(core.replica.machine.nodes.get(node_id), core.cluster_clock.now_ms())

    def _serves(self, node_id: str) -> bool:
        """Return whether the node has a lease that is not just left over from its previous process."""
        core = self._core
        if not self._lease_left_ms(node_id):
            return False
        return core.replica.machine.nodes[node_id].incarnation == core.exchange.incarnation_of(node_id)

    def _outlasts_transfer(self, node_id: str) -> bool:
        """Return whether the node's logged lease would outlast a transfer that times out, and a renewal after it."""
        transfer_ms = self._core.config.timing.election_timeout_max_ms
        return self._lease_left_ms(node_id) > transfer_ms + transfer_ms // 2

    def _fitter_voters(self, cluster_map: ClusterMap, *, than: str) -> list[str]:
        return [owner for owner in _voting_owners(cluster_map) if self._is_fitter(owner, than=than)]

    def _is_fitter(self, node_id: str, *, than: str) -> bool:
        """Return whether that node accepts clients, and its last report ranks higher than the other node's."""
        node = self._core.replica.machine.nodes.get(node_id)
        if node is None or node.draining or node.left:
            return False
        return self._fitness(node_id) > self._fitness(than)

    def _fitness(self, node_id: str) -> Fitness:
        """Return the rank that the node's current process has reported."""
        machine = self._core.replica.machine
        report = GatewayReport.read(machine.table, node_id)
        return report.fitness if report.is_from(machine.nodes[node_id].incarnation) else Fitness.UNABLE


def _voting_owners(cluster_map: ClusterMap) -> list[str]:
    return [member.node_id for member in cluster_map.members if member.votes and member.owns]
