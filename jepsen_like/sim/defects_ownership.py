"""Defects in the ownership state machine, which decides who may do what to a session."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from jepsen_like.sim.defects import Defect, Mutant, attribute, patched, replaced, several
from jepsen_like.sim.defects_node import answers_of_previous_processes
from raftstore import ops
from raftstore.store.core import leader
from raftstore.store.core import replica as replicas
from raftstore.store.core.replica import Replica
from raftstore.store.node import status
from raftstore.store.ownership import batches, nodes, transitions
from raftstore.store.ownership import machine as machines
from raftstore.store.ownership import sweep as sweeps
from raftstore.store.ownership.machine import StateMachine
from raftstore.store.ownership.nodes import change_table
from raftstore.store.ownership.records import ATTACHED, FROZEN, RECOVERING, TERMINATED, Remembered, is_lost
from raftstore.store.ownership.sweep import FREEZE_TIMEOUT, _sweep_one, overdue
from raftstore.types import Reason

LATER_MS = 1_000


def _row(kind: int, **changes: Any) -> Mutant:
    return lambda: replaced(transitions.TABLE, kind, transitions.TABLE[kind]._replace(**changes))


def _failover_early(step: Any, actor: Any, op: Any, record: Any) -> Any:
    """The owner is considered lost while its lease is still valid."""
    if record.owner == actor.node_id:
        return Reason.INVALID_TRANSITION
    if record.state_version != op[4]:
        return Reason.VERSION_MISMATCH
    lost = is_lost(step.nodes.get(record.owner), step.now_ms + LATER_MS)
    return None if lost else Reason.OWNER_STILL_LIVE


def _takeover_early(step: Any, actor: Any, op: Any, record: Any) -> Any:
    """Like `_failover_early`, but only for automatic takeovers."""
    return (_failover_early if op[6] else transitions._successor)(step, actor, op, record)


def _any_version(authority: Callable[..., Any]) -> Callable[..., Any]:
    def without(step: Any, actor: Any, op: Any, record: Any) -> Any:
        return authority(step, actor, [*op[:4], record.state_version, *op[5:]], record)

    return without


def _no_deadline(original: Any) -> Any:
    def apply_op(self: StateMachine, step: Any, node: Any, op: Any) -> Any:
        return original(self, step, node, [op[0], op[1], ops.NUMBER_MAX, *op[3:]])

    return apply_op


def _forgets_results(original: Any) -> Any:
    def apply_op(self: StateMachine, step: Any, node: Any, op: Any) -> Any:
        result = original(self, step, node, op)
        self.remembered[node.node_id] = Remembered()
        return result

    return apply_op


def _previous_is_current(original: Any) -> Any:
    def newcomer(self: StateMachine, step: Any, node: Any, low_seq: int, op: Any) -> Any:
        if node is not None and op[0] != ops.join.number:
            return self._apply_op(step, node, op)
        return original(self, step, node, low_seq, op)

    return newcomer


def _any_sender(original: Any) -> Any:
    """A leader accepts operations from a previous process of the sender."""

    def is_well_formed(data: bytes, node_id: str, incarnation: int, ops_max: int) -> Any:
        made_by = batches.unpack(b"\x91" + data)
        return original(data, node_id, made_by[0][1] if type(made_by) is list else incarnation, ops_max)

    return is_well_formed


def _transfer_same_epoch(step: Any, actor: Any, op: Any, record: Any) -> Any:
    lowered = record._replace(epoch=record.epoch - 1)
    return transitions._transfer(step, actor, op, lowered)


def _failover_same_epoch(step: Any, actor: Any, op: Any, record: Any) -> Any:
    return transitions._failover(step, actor, op, record._replace(epoch=record.epoch - 1))


def _sweep_blindly(step: Any, _actor: Any, op: Any) -> Any:
    """A sweep changes every session that the leader selected, even if it is no longer due."""
    for session_id, _ in op[3]:
        record = step.sessions.get(session_id)
        if record is not None and record.state in (ATTACHED, RECOVERING, FROZEN):
            due = overdue(record, step.nodes, step.now_ms)
            _sweep_one(step, op, record, *(due or (RECOVERING, FREEZE_TIMEOUT)))
    return (None, None)


def _no_event(kind: str) -> Callable[[Any], Any]:
    def make(original: Any) -> Any:
        def commit(self: Any, op: Any, old: Any, new: Any, event: str, *rest: Any) -> Any:
            result = original(self, op, old, new, event, *rest)
            if event == kind:
                self.events.pop()
                self.machine.event_seq -= 1
            return result

        return commit

    return make


def _version_stays(original: Any) -> Any:
    def renew(step: Any, actor: Any, op: Any, record: Any) -> Any:
        return original(step, actor, op, record._replace(state_version=record.state_version - 1))

    return renew


def _any_table_version(step: Any, actor: Any, op: Any) -> Any:
    """The table can be changed based on a stale version."""
    return change_table(step, actor, [*op[:3], step.machine.table.version, op[4]])


def _bulk_cut_short(step: Any, actor: Any, op: Any) -> Any:
    """A bulk change is truncated to the size limit of an ordinary change."""
    return change_table(step, actor, [*op[:4], op[4][: ops.TABLE_CHANGES_MAX]])


def _transfer_drops_value(step: Any, actor: Any, op: Any, record: Any) -> Any:
    return transitions._transfer(step, actor, op, record._replace(value=None))


def _value_stays(step: Any, actor: Any, op: Any, record: Any) -> Any:
    return transitions._set_value(step, actor, [*op[:5], record.value], record)


def _tombstone_keeps_value(original: Any) -> Any:
    def terminated(step: Any, old: Any, reason: str, owner_has_stopped: bool = False) -> Any:
        return original(step, old, reason, owner_has_stopped)._replace(value=old.value)

    return terminated


def _floor_stays(original: Any) -> Any:
    def forget(self: Any, record: Any) -> None:
        floor = self.machine.floor
        original(self, record)
        self.machine.floor = floor

    return forget


def _resume_as_if_counted(original: Any) -> Any:
    """Time reported by a voter is counted as if it had elapsed on the previous leader's clock."""

    def resume(self: Any, step: Any, before_ms: int, jump_ms: int) -> None:
        reported_ms = self.clock_ms - before_ms
        original(self, step, before_ms, jump_ms)
        self.jumped_ms -= reported_ms

    return resume


def _standing_forever(_machine: Any, record: Any, _now_ms: int) -> Any:
    """A session outlives its TTL."""
    return Reason.SESSION_TERMINATED if record.state == TERMINATED else None


def _never_ended(machine: Any, record: Any, now_ms: int) -> bool:
    return False


def _lost_at_any_level(machine: Any, node: Any, now_ms: int) -> bool:
    return is_lost(node, now_ms) and len(machine.cluster_map.members) > 1


_reattach_row = transitions.TABLE[ops.reattach.number]
_admits_frozen = tuple(None if state == FROZEN else code for state, code in enumerate(_reattach_row.admits))

OWNERSHIP_MUTANTS: dict[str, Defect] = {
    "failover-before-lapse": Defect(
        "A session can be taken over before its owner's lease has expired.",
        "dual_owner",
        _row(ops.failover.number, authority=_failover_early),
    ),
    "takeover-before-lapse": Defect(
        "Automatic takeover happens before the owner's lease has expired.",
        "dual_owner",
        several(
            _row(ops.failover.number, authority=_takeover_early),
            lambda: patched(replicas, "is_lost", lambda node, now_ms: is_lost(node, now_ms + LATER_MS)),
        ),
    ),
    "failover-without-version": Defect(
        "A takeover does not check the expected version.",
        "versions",
        _row(ops.failover.number, authority=_any_version(transitions.TABLE[ops.failover.number].authority)),
    ),
    "reattach-without-version": Defect(
        "A reattach does not check the expected version.",
        "linearizable",
        _row(ops.reattach.number, authority=_any_version(_reattach_row.authority)),
    ),
    "deadline-not-checked": Defect(
        "An operation takes effect after its deadline.",
        "acknowledged",
        attribute(StateMachine, "_apply_op", _no_deadline),
    ),
    "op-id-not-remembered": Defect(
        "An operation that arrives twice is applied twice.",
        "acknowledged",
        attribute(StateMachine, "_apply_op", _forgets_results),
    ),
    "old-incarnation-accepted": Defect(
        "Operations from a previous process are accepted.",
        "node_failed",
        several(
            attribute(StateMachine, "_newcomer", _previous_is_current),
            attribute(leader, "is_well_formed_group", _any_sender),
            attribute(Replica, "apply", answers_of_previous_processes),
        ),
    ),
    "transfer-keeps-epoch": Defect(
        "The epoch is not incremented when a session is moved.",
        "dual_owner",
        _row(ops.transfer.number, effect=_transfer_same_epoch),
    ),
    "failover-keeps-epoch": Defect(
        "The epoch is not incremented when a session is taken over.",
        "dual_owner",
        _row(ops.failover.number, effect=_failover_same_epoch),
    ),
    "frozen-may-bind": Defect(
        "A session that is being moved can be bound.",
        "linearizable",
        _row(ops.reattach.number, admits=_admits_frozen),
    ),
    "sweep-without-looking": Defect(
        "The sweep ends sessions that have changed since it was proposed.",
        "linearizable",
        lambda: replaced(machines.HANDLERS, ops.sweep.number, _sweep_blindly),
    ),
    "audit-event-dropped": Defect(
        "A detach produces no audit event.",
        "versions",
        attribute(machines.Step, "commit", _no_event("Detached")),
    ),
    "version-not-raised": Defect(
        "A renewal does not increment the version.",
        "versions",
        _row(ops.renew.number, effect=_version_stays(transitions.TABLE[ops.renew.number].effect)),
    ),
    "begins-while-owned": Defect(
        "An ended session is revived while its isolated owner still acts for it.",
        "dual_owner",
        several(
            lambda: patched(transitions, "has_stopped", lambda *_: True),
            lambda: patched(sweeps, "has_stopped", lambda *_: True),
        ),
    ),
    "resume-ends-the-wait": Defect(
        "The time that a voter reports to a new leader shortens the wait for an isolated owner.",
        "pace",
        attribute(StateMachine, "_resume_clock", _resume_as_if_counted),
    ),
    "floor-not-raised": Defect(
        "A forgotten id is recreated with a version and an epoch that it has had before.",
        "versions",
        attribute(machines.Step, "forget", _floor_stays),
    ),
    "table-without-version": Defect(
        "A change of the shared table does not check the expected version.",
        "shared_table",
        lambda: replaced(machines.HANDLERS, ops.change_table.number, _any_table_version),
    ),
    "bulk-change-cut-short": Defect(
        "A bulk change of the shared table applies only its first 32 entries.",
        "shared_table",
        lambda: replaced(machines.HANDLERS, ops.change_table_in_bulk.number, _bulk_cut_short),
    ),
    "value-lost-in-a-move": Defect(
        "A session loses its value when it is transferred.",
        "linearizable",
        _row(ops.transfer.number, effect=_transfer_drops_value),
    ),
    "value-not-replaced": Defect(
        "`set_value` succeeds, but the session keeps its old value.",
        "linearizable",
        _row(ops.set_value.number, effect=_value_stays),
    ),
    "value-survives-the-end": Defect(
        "An ended session keeps its value.",
        "linearizable",
        several(
            attribute(transitions, "terminated", _tombstone_keeps_value),
            attribute(sweeps, "terminated", _tombstone_keeps_value),
        ),
    ),
    "lease-not-rearmed": Defect(
        "Leases do not restart after a full cluster outage.",
        "dual_owner",
        lambda: patched(nodes, "rearm", lambda *_: None),
    ),
    "loss-not-recorded": Defect(
        "A lost owner that returns before the sweep keeps its sessions with the policy `terminate`.",
        "lost_owners",
        attribute(nodes, "_lost_index", lambda _: lambda step, node: 0),
    ),
    "failover-outruns-the-policy": Defect(
        "An operation that precedes the sweep rescues a `terminate` session whose owner is lost.",
        "lost_owners or versions",
        attribute(transitions, "ended_with_owner", lambda _: _never_ended),
    ),
    "read-outruns-the-policy": Defect(
        "Until the sweep, a read shows a `terminate` session alive although its owner is lost.",
        "lost_owners",
        attribute(status, "ended_with_owner", lambda _: _never_ended),
    ),
    "loss-recorded-below-its-level": Defect(
        "A renewal records a loss although the cluster is still at protocol level 3.",
        "lost_owners",
        attribute(nodes, "counts_as_lost", lambda _: _lost_at_any_level),
    ),
    "ttl-not-checked": Defect(
        "Sessions outlive their TTL.",
        "cluster_time",
        lambda: patched(transitions, "standing", _standing_forever),
    ),
}
