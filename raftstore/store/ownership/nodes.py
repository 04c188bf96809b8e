"""The operations that concern no session: a node joins, renews its lease, drains, leaves, or changes the shared table.

Only one process at a time may act under the id of a node. Each process is told apart by its incarnation, a random
number that it chooses at its start. When a newer process joins, the machine refuses everything that the older one asks
for from then on. But the older one may not have noticed, and may still act for its sessions. So nobody may bind those
sessions until its lease has ended, not even the newer process. `fence_until_ms` is that time.

A node may renew its lease after the lease has ended. That is safe, because the holder had stopped acting before the
end, and whatever another node has taken over in the meantime stays with that node.

From protocol level 4 on, such a renewal records the loss in `lost_index`, and so does a join. Otherwise the node's
return would save those of its sessions with the policy "terminate" that the sweep has not reached yet.

With a short lease, the leader can end a logged lease early (`end_lease`). `raftstore/store/core/short_lease.py` has the
whole argument.

A process that has left never acts again. Its node comes back only with a new process.

**The shared table** is for what the next gateway must know to go on, such as a client's public key and inner address.
It has names with small values, without an owner and a time to live. A change names the version of the table on which it
is based. So if two operators look at the same table and both give the free address to a client, the machine refuses the
second one. As for every other operation, the node that asks must hold its lease. The version alone would keep the table
consistent. But a node that was removed or replaced must not go on changing what the cluster knows.

A `Table` never changes, and each change makes a new one. So callbacks, snapshots and other threads share it without a
copy, and a transition of a session does not touch it at all.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftstore.members import ClusterMap
from raftstore.ops import NUMBER_AT, SEQ_AT, TABLE_ENTRIES_MAX, TABLE_RESERVE
from raftstore.store.frozen_map import with_changes
from raftstore.store.ownership.batches import INCARNATION_MAX
from raftstore.store.ownership.records import NodeRecord, Op, Result, is_lost, lease_length_ms, params_of
from raftstore.store.ownership.table_room import has_reserve, room_needed
from raftstore.types import Reason, Table

if TYPE_CHECKING:
    from raftstore.store.ownership.machine import StateMachine, Step

NODES_MAX = 128  # how many nodes the machine can know at once; the join of another one is refused
# So many older processes of each node are remembered, and get the answer NODE_FENCED. An even older one could join
# again. That would be safe, because it would have to wait for the leases of all processes after it.
FORMER_INCARNATIONS_MAX = 16
# In a restored cluster this stands for all processes that a node had before (recovery.py). No process chooses it.
FORMER_CLUSTER = INCARNATION_MAX

LOSSES_LEVEL = 4  # the first protocol level at which a loss of a node ends its "terminate" sessions at once

_OK: Result = (None, None)


def join(step: Step, node: NodeRecord | None, node_id: str, incarnation: int, op: Op) -> Result:
    """Make the process the current one of its node, and give it a lease. If it is that already, renew its lease.

    The caller has made sure that no newer process has replaced it, and that the deadline has not passed.
    """
    if any(n.incarnation == FORMER_CLUSTER and n.lease_until_ms > step.now_ms for n in step.nodes.values()):
        # The former process may act for sessions that a restored cluster does not know.
        return step.refuse(op, Reason.OWNER_STILL_LIVE)
    until_ms = step.now_ms + lease_length_ms(step.machine.params)
    if node is None:
        if len(step.nodes) >= NODES_MAX:
            return step.refuse(op, Reason.LIMIT_EXCEEDED)
        joined = NodeRecord(node_id, incarnation, until_ms, 0, False, False, ())
    elif node.incarnation == incarnation:
        joined = node._replace(lease_until_ms=max(node.lease_until_ms, until_ms))
    else:
        previous = (*node.former, node.incarnation)[-FORMER_INCARNATIONS_MAX:]
        # The process that is replaced now may act until its lease ends, and those before it until the fence. If it has
        # left, `leave` has ended its lease, and there is nothing to wait for.
        fence_ms = max(node.fence_until_ms, node.lease_until_ms)
        joined = NodeRecord(node_id, incarnation, until_ms, fence_ms, False, False, previous)
    _put(step, joined._replace(lease_index=_lease_index(step), lost_index=_lost_index(step, node)))
    step.note("NodeJoined", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def join_again(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Renew the lease of a process that joins for a second time."""
    return join(step, actor, actor.node_id, actor.incarnation, op)


def renew_lease(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Let the lease run in full from the time of the entry.

    This has no audit event, because the renewals of all nodes would fill the trail.
    """
    until_ms = max(actor.lease_until_ms, step.now_ms + lease_length_ms(step.machine.params))
    step.nodes[actor.node_id] = actor._replace(
        lease_until_ms=until_ms, lease_index=_lease_index(step), lost_index=_lost_index(step, actor)
    )
    return _OK


def _lost_index(step: Step, node: NodeRecord | None) -> int:
    """Return the `lost_index` of a node that gets a lease from this entry. `node` is its record before that."""
    if node is None:
        return 0
    index: int = step.index
    return index if counts_as_lost(step.machine, node, step.now_ms) else node.lost_index


def counts_as_lost(machine: StateMachine, node: NodeRecord, now_ms: int) -> bool:
    """Return whether the node is lost at `now_ms` in a way that ends its "terminate" sessions without a sweep.

    The only member of a cluster, such as a sticky node, never is. No other node could go on without it, so its sessions
    wait for its return.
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
    """Return the name of a lease that this entry grants, or 0 if the cluster has no short lease."""
    index: int = step.index
    return index if step.machine.params["short_lease_ms"] else 0


def end_lease(step: Step, _actor: NodeRecord, op: Op) -> Result:
    """End the lease of a node now, because a majority has withdrawn from it. So its holder has stopped acting.

    That says nothing about a newer lease, about one from before the last change of the map, or about older processes of
    the node. So the first two are refused, and the fence stays.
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
    """Let the running leases run out in full if a new map changes who grants short leases, or for how long."""
    if before is None or _short_lease_terms(before) == _short_lease_terms(after):
        return
    has_short_lease = bool(step.machine.params["short_lease_ms"])
    for node_id, node in step.nodes.items():
        if has_short_lease:
            step.nodes[node_id] = node._replace(firm_until_ms=node.lease_until_ms)
        else:
            step.nodes[node_id] = node._replace(lease_index=0, firm_until_ms=0)


def _short_lease_terms(cluster_map: ClusterMap) -> tuple[object, ...]:
    params = params_of(cluster_map)
    return cluster_map.seats, params["short_lease_ms"], params["max_clock_drift_ppm"]


def drain(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Give the node no more sessions, until it takes that back or a new process joins for it."""
    _put(step, actor._replace(draining=True))
    step.note("NodeDraining", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def undrain(step: Step, actor: NodeRecord, op: Op) -> Result:
    """Let the node be given sessions again. This moves no session and changes no lease, so it makes nobody an owner."""
    _put(step, actor._replace(draining=False))
    step.note("NodeUndrained", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def leave(step: Step, actor: NodeRecord, op: Op) -> Result:
    """End the lease of the process now, so that nobody has to wait for it before taking its sessions over.

    The process promises that it has stopped acting for every session and never will again.
    """
    _put(step, actor._replace(left=True, lease_until_ms=min(actor.lease_until_ms, step.now_ms)))
    step.note("NodeLeft", op[NUMBER_AT], op[SEQ_AT])
    return _OK


def change_table(step: Step, _actor: NodeRecord, op: Op) -> Result:
    """Change some entries at once, if the table still has the version that the operation names."""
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
    """Return the nodes that the machine can forget, because they left the cluster and nothing depends on them any more.

    To be removed from the map frees nothing. The sessions of such a node can be taken over when its lease has ended, as
    if it had died. So its record stays until it owns nothing and every lease of it has ended.
    """
    members = machine.nodes if machine.cluster_map is None else machine.cluster_map.node_ids
    return [
        node_id
        for node_id, node in machine.nodes.items()
        if node_id not in members and not machine.tally.owned.get(node_id) and is_lost(node, now_ms)
    ]


def forget_removed(step: Step) -> None:
    """Forget all nodes that can be forgotten. Each change of the map and each sweep does this."""
    for node_id in removable(step.machine, step.now_ms):
        del step.nodes[node_id], step.machine.remembered[node_id]
        step.node_changed = True


def why_not_current(node: NodeRecord | None, incarnation: int) -> Reason:
    """Return the reason with which the machine refuses a process that is not the current one of its node."""
    return Reason.NODE_FENCED if node is not None and incarnation in node.former else Reason.NODE_NOT_LIVE


def rearm(nodes: dict[str, NodeRecord], before_ms: int, now_ms: int, lease_ms: int) -> None:
    """Start every lease and every fence again that had not ended at `before_ms`. They now run in full from `now_ms`.

    This happens when cluster time goes on after all nodes had stopped, or jumps. A process that held a lease may still
    run, and nobody knows how much of the lease it has used. If more than a full lease was left, what was left counts. A
    lease that had ended stays ended.
    """

    def again(until_ms: int) -> int:
        return until_ms if until_ms <= before_ms else now_ms + max(lease_ms, until_ms - before_ms)

    for node_id, node in nodes.items():
        nodes[node_id] = node._replace(
            lease_until_ms=again(node.lease_until_ms),
            fence_until_ms=again(node.fence_until_ms),
            firm_until_ms=again(node.firm_until_ms),
        )


def _put(step: Step, node: NodeRecord) -> None:
    step.nodes[node.node_id] = node
    step.node_changed = True
