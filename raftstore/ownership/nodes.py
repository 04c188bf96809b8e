"""The operations that concern no session: a node joins, renews its lease, drains, leaves, or changes the shared table.

Only one process at a time may act under a node's id. Each process is identified by its incarnation, a random number
that it picks at startup. When a newer process joins, the machine refuses all further requests from the older one. But
the older one may not have noticed, and may still be acting for its sessions. No one may therefore bind those sessions
until its lease has expired, not even the newer process. `fence_until_ms` is that time.

A node may renew its lease after it has expired. That is safe, because the leaseholder had stopped acting before the
expiry, and whatever another node has taken over in the meantime stays with that node.

Such a renewal records the loss in `lost_index`, and so does a join. Otherwise the node's return would save those of its
sessions with the policy "terminate" that the sweep has not reached yet.

With a short lease, the leader can end a logged lease early (`end_lease`). `raftstore/core/short_lease.py` has the
whole argument.

A process that has left never acts again. Its node comes back only with a new process.

**The shared table** holds what the next gateway needs in order to take over, such as a client's public key and tunnel
address. It maps names to small values, which have no owner and no TTL. A change names the table version that it is
based on, so if two operators read the same table and both assign the free address to a client, the machine refuses the
second change. As for every other operation, the requesting node must hold its lease. The version alone would keep the
table consistent, but a node that was removed or replaced must not keep changing the cluster's state.

A `Table` is immutable, and each change creates a new one. Callbacks, snapshots and other threads thus share it without
copying, and a session transition does not touch it at all.
"""

from typing import TYPE_CHECKING

from raftstore.members import ClusterMap
from raftstore.ownership.batches import INCARNATION_MAX
from raftstore.ownership.frozen_map import with_changes
from raftstore.ownership.records import NodeRecord, Op, Result, is_lost, lease_length_ms, params_of
from raftstore.ownership.table_room import has_reserve, room_needed
from raftstore.protocol.ops import NUMBER_AT, NUMBER_MAX, SEQ_AT, TABLE_ENTRIES_MAX, TABLE_RESERVE
from raftstore.types import Reason, Table

if TYPE_CHECKING:
    from raftstore.ownership.machine import StateMachine, Step

NODES_MAX = 128  # the maximum number of nodes that the machine tracks; further joins are refused
# This many older processes of each node are remembered, and are answered with NODE_FENCED. An even older one could join
# again. That would be safe, because it would have to wait for the leases of all processes after it.
FORMER_INCARNATIONS_MAX = 16
# In a restored cluster this represents all of a node's earlier processes (recovery.py). No process chooses it.
FORMER_CLUSTER = INCARNATION_MAX

LOSSES_LEVEL = 4  # For replay only: below this level, only the sweep ended the "terminate" sessions of a lost node.
FIRM_RESUME_LEVEL = 6  # Below this level, a lease that a resume has restarted can end early.
UNTIL_RENEWED = NUMBER_MAX  # as `firm_until_ms`: the current lease is firm, and the next one is not

_OK: Result = (None, None)


def join(step: Step, node: NodeRecord | None, node_id: str, incarnation: int, op: Op) -> Result:
    """Make the process the current one of its node, and give it a lease. If it already is, renew its lease.

    The caller has made sure that no newer process has replaced it, and that the deadline has not passed.
    """
    if any(n.incarnation == FORMER_CLUSTER and n.lease_until_ms > step.now_ms for n in step.nodes.values()):
        # A process of the old cluster may be acting for sessions that the restored cluster does not know.
        return step.refuse(op, Reason.OWNER_STILL_LIVE)
    until_ms = step.now_ms + lease_length_ms(step.machine.params)
    if node is None:
        if len(step.nodes) >= NODES_MAX:
            return step.refuse(op, Reason.LIMIT_EXCEEDED)
        joined = NodeRecord(node_id, incarnation, until_ms, 0, False, False, ())
    elif node.incarnation == incarnation:
        joined = node._replace(lease_until_ms=max(node.lease_until_ms, until_ms), firm_until_ms=_still_firm_ms(node))
    else:
        previous = (*node.former, node.incarnation)[-FORMER_INCARNATIONS_MAX:]
        # The process that is being replaced may act until its lease expires, and those before it until the fence. If it
        # has left, `leave` has ended its lease, and there is nothing to wait for.
        fence_ms = max(node.fence_until_ms, node.lease_until_ms)
        joined = NodeRecord(node_id, incarnation, until_ms, fence_ms, False, False, previous)
    _put(step, joined._replace(lease_index=_lease_index(step), lost_index=_lost_index(step, node)))
    step.note("NodeJoined", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def join_again(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Renew the lease of a process that joins for a second time."""
    return join(step, actor, actor.node_id, actor.incarnation, op)


def renew_lease(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Restart the lease at its full length, from the time of the entry.

    This has no audit event, because the renewals of all nodes would flood the trail.
    """
    until_ms = max(actor.lease_until_ms, step.now_ms + lease_length_ms(step.machine.params))
    step.nodes[actor.node_id] = actor._replace(
        lease_until_ms=until_ms,
        lease_index=_lease_index(step),
        firm_until_ms=_still_firm_ms(actor),
        lost_index=_lost_index(step, actor),
    )
    return _OK


def _still_firm_ms(node: NodeRecord) -> int:
    """Return the `firm_until_ms` of a node that renews its lease."""
    return 0 if node.firm_until_ms == UNTIL_RENEWED else node.firm_until_ms


def _lost_index(step: Step, node: NodeRecord | None) -> int:
    """Return the `lost_index` of a node that gets a lease from this entry. `node` is its record before that."""
    if node is None:
        return 0
    index: int = step.index
    return index if counts_as_lost(step.machine, node, step.now_ms) else node.lost_index


def counts_as_lost(machine: StateMachine, node: NodeRecord, now_ms: int) -> bool:
    """Return whether the node is lost at `now_ms` in a way that ends its "terminate" sessions without a sweep.

    The only member of a cluster, such as a sticky node, never is. No other node could continue without it, so its
    sessions wait for its return.
    """
    cluster_map = machine.cluster_map
    if not is_lost(node, now_ms) or cluster_map is None or cluster_map.level < LOSSES_LEVEL:
        return False
    return len(cluster_map.members) > 1 or cluster_map.member(node.node_id) is None


def lost_nodes(machine: StateMachine) -> list[NodeRecord]:
    """Return the nodes that count as lost at the time of the last entry."""
    return [node for node in machine.nodes.values() if counts_as_lost(machine, node, machine.clock_ms)]


def keep_losses(step: Step, lost: list[NodeRecord]) -> None:
    """Record the loss of a node that a new map makes the only member. `lost` is from before that map.

    The node no longer counts as lost, but readers may already have seen that its "terminate" sessions have ended.
    """
    for node in lost:
        if not counts_as_lost(step.machine, node, step.now_ms):
            step.nodes[node.node_id] = step.nodes[node.node_id]._replace(lost_index=step.index)


def _lease_index(step: Step) -> int:
    """Return the id of a lease that this entry grants, or 0 if the cluster has no short lease."""
    index: int = step.index
    return index if step.machine.params["short_lease_ms"] else 0


def end_lease(step: Step, _actor: NodeRecord, op: Op) -> Result:
    """End a node's lease now. A majority has withdrawn from it, so its leaseholder has stopped acting.

    That says nothing about a newer lease, about one from before the last change of the map, or about older processes of
    the node. The first two are therefore refused, and the fence stays.
    """
    kind, seq, _, node_id, lease_index = op
    node = step.nodes.get(node_id)
    if node is None or node.lease_index != lease_index:
        return step.refuse(op, Reason.VERSION_MISMATCH)
    if step.now_ms < node.firm_until_ms:
        return step.refuse(op, Reason.OWNER_STILL_LIVE)
    step.nodes[node_id] = node._replace(lease_until_ms=min(node.lease_until_ms, step.now_ms), lease_index=0)
    step.ended_early = (*step.ended_early, node_id)
    step.note("LeaseEndedEarly", kind, seq, node_id)
    return _OK


def keep_leases_firm(step: Step, before: ClusterMap | None, after: ClusterMap) -> None:
    """Protect existing leases from an early end if a new map changes who grants short leases, or for how long."""
    if before is None or _short_lease_terms(before) == _short_lease_terms(after):
        return
    has_short_lease = bool(step.machine.params["short_lease_ms"])
    for node_id, node in step.nodes.items():
        if has_short_lease:
            step.nodes[node_id] = node._replace(firm_until_ms=node.lease_until_ms)
        else:
            step.nodes[node_id] = node._replace(lease_index=0, firm_until_ms=0)


def keep_restarted_leases_firm(step: Step) -> None:
    """Let each lease that a resume has restarted run out, so that its node has that long to come back.

    The node may have last values on its disk, which a takeover would lose. A process that renews is running, so its
    next lease can end early again. A firm time from a change of the map stays as it is, because "never two" needs it.
    """
    if step.machine.level < FIRM_RESUME_LEVEL:
        return
    for node_id, node in step.nodes.items():
        if node.lease_index and node.firm_until_ms <= step.now_ms < node.lease_until_ms:
            step.nodes[node_id] = node._replace(firm_until_ms=UNTIL_RENEWED)


def _short_lease_terms(cluster_map: ClusterMap) -> tuple[object, ...]:
    params = params_of(cluster_map)
    return cluster_map.seats, params["short_lease_ms"], params["max_clock_drift_ppm"]


def drain(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Give the node no more sessions, until it undrains or a new process joins for it."""
    _put(step, actor._replace(draining=True))
    step.note("NodeDraining", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def undrain(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Let the node receive sessions again. This moves no session and changes no lease, so it creates no owner."""
    _put(step, actor._replace(draining=False))
    step.note("NodeUndrained", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def leave(step: Step, actor: NodeRecord, op: Op) -> Result:
    """End the process's lease now, so that no node has to wait for it before taking over its sessions.

    The process promises that it has stopped acting for every session and never will again.
    """
    _put(step, actor._replace(left=True, lease_until_ms=min(actor.lease_until_ms, step.now_ms)))
    step.note("NodeLeft", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def change_table(step: Step, _actor: NodeRecord, op: Op) -> Result:
    """Change some entries atomically, if the table still has the version that the operation names."""
    kind, seq, _, expected_version, changes = op
    machine = step.machine
    if expected_version != machine.table.version:
        return step.refuse(op, Reason.VERSION_MISMATCH)
    previous = machine.table
    pairs = [(name, value) for name, value in changes]
    entries = with_changes(previous.entries, pairs)
    may_use_reserve = has_reserve(machine.cluster_map) and room_needed(previous.entries, dict(pairs)) <= 0
    if len(entries) > TABLE_ENTRIES_MAX + (TABLE_RESERVE if may_use_reserve else 0):
        return step.refuse(op, Reason.LIMIT_EXCEEDED)
    machine.table = Table(expected_version + 1, entries)
    touched = [name for name, _ in changes]
    machine.table_journal.note(machine.table.version, touched)
    machine.ungated.follow(previous, machine.table, touched)
    names = " ".join(f"{'-' if value is None else '+'}{name}" for name, value in changes)
    step.note("TableChanged", kind, seq, f"version={machine.table.version} {names}")
    return _OK


def removable(machine: StateMachine, now_ms: int) -> list[str]:
    """Return the nodes that the machine can forget, because they left the cluster and nothing depends on them.

    Removal from the map frees nothing. Such a node's sessions can be taken over once its lease has expired, as if it
    had died. Its record therefore stays until it owns nothing and all its leases have expired.
    """
    members = machine.nodes if machine.cluster_map is None else machine.cluster_map.node_ids
    return [
        node_id
        for node_id, node in machine.nodes.items()
        if node_id not in members and not machine.tally.owned.get(node_id) and is_lost(node, now_ms)
    ]


def forget_removed(step: Step) -> None:
    """Forget all nodes that can be forgotten. Every map change and every sweep calls this."""
    for node_id in removable(step.machine, step.now_ms):
        del step.nodes[node_id], step.machine.remembered[node_id]
        step.node_changed = True


def why_not_current(node: NodeRecord | None, incarnation: int) -> Reason:
    """Return the reason for refusing a process that is not the current one of its node."""
    return Reason.NODE_FENCED if node is not None and incarnation in node.former else Reason.NODE_NOT_LIVE


def rearm(nodes: dict[str, NodeRecord], before_ms: int, now_ms: int, lease_ms: int) -> None:
    """Restart every lease and fence that had not expired at `before_ms`, at its full length from `now_ms`.

    This happens when cluster time jumps, or resumes after all nodes were down. A process that held a lease may still be
    running, and there is no way to know how much of the lease it has used. If more than a full lease was left, that
    remainder applies instead. An expired lease stays expired.
    """

    def again(until_ms: int) -> int:
        if until_ms <= before_ms or until_ms == UNTIL_RENEWED:
            return until_ms
        return now_ms + max(lease_ms, until_ms - before_ms)

    for node_id, node in nodes.items():
        nodes[node_id] = node._replace(
            lease_until_ms=again(node.lease_until_ms),
            fence_until_ms=again(node.fence_until_ms),
            firm_until_ms=again(node.firm_until_ms),
        )


def _put(step: Step, node: NodeRecord) -> None:
    step.nodes[node.node_id] = node
    step.node_changed = True
