"""Defects in the ownership state machine, which decides who may do what to a session."""

from collections.abc import Callable
from typing import Any

from jepsen_like.sim.mutants.node import NODE_MUTANTS
from jepsen_like.sim.patching import Defect, Mutant, attribute, edit, patched, replaced, several
from raftstore.core import leader
from raftstore.core import replica as replicas
from raftstore.node.requests import scans
from raftstore.ownership import batches, nodes, transitions
from raftstore.ownership import machine as machines
from raftstore.ownership import sweep as sweeps
from raftstore.ownership.machine import StateMachine
from raftstore.ownership.records import FROZEN, is_lost
from raftstore.protocol import ops

LATER_MS = 1_000


def _row(kind: int, **changes: Any) -> Mutant:
    return lambda: replaced(transitions.TABLE, kind, transitions.TABLE[kind]._replace(**changes))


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


def _never_ended(machine: Any, record: Any, now_ms: int) -> bool:
    return False


_reattach_row = transitions.TABLE[ops.reattach.number]
_admits_frozen = tuple(None if state == FROZEN else code for state, code in enumerate(_reattach_row.admits))

OWNERSHIP_MUTANTS: dict[str, Defect] = {
    "failover-before-lapse": Defect(
        "A session can be taken over before its owner's lease has expired.",
        "dual_owner",
        edit(transitions._successor, "owner), step.now_ms", f"owner), step.now_ms + {LATER_MS}"),
    ),
    "takeover-before-lapse": Defect(
        "Automatic takeover happens before the owner's lease has expired.",
        "dual_owner",
        several(
            edit(transitions._successor, "owner), step.now_ms", f"owner), step.now_ms + {LATER_MS} * op[6]"),
            lambda: patched(replicas, "is_lost", lambda node, now_ms: is_lost(node, now_ms + LATER_MS)),
        ),
    ),
    "failover-without-version": Defect(
        "A takeover does not check the expected version.",
        "versions",
        edit(transitions._successor, "record.state_version != op[EXPECTED_VERSION_AT]", "False"),
    ),
    "reattach-without-version": Defect(
        "A reattach does not check the expected version.",
        "linearizable",
        edit(transitions._owner, "if record.state_version", "if op[0] != ops.reattach.number and record.state_version"),
    ),
    "deadline-not-checked": Defect(
        "An operation takes effect after its deadline.",
        "acknowledged",
        edit(StateMachine._apply_op, "op[DEADLINE_AT] < step.now_ms", "False"),
    ),
    "op-id-not-remembered": Defect(
        "An operation that arrives twice is applied twice.",
        "acknowledged",
        edit(StateMachine._apply_op, "memory.results.get(seq)", "None"),
    ),
    "old-incarnation-accepted": Defect(
        "Operations from a previous process are accepted.",
        "node_failed",
        several(
            attribute(StateMachine, "_newcomer", _previous_is_current),
            attribute(leader, "is_well_formed_group", _any_sender),
            NODE_MUTANTS["answers-of-former-processes"].plant,
        ),
    ),
    "transfer-keeps-epoch": Defect(
        "The epoch is not incremented when a session is moved.",
        "dual_owner",
        edit(transitions._transfer, "record.epoch + 1", "record.epoch"),
    ),
    "failover-keeps-epoch": Defect(
        "The epoch is not incremented when a session is taken over.",
        "dual_owner",
        edit(transitions._bind, "record.epoch + 1", "record.epoch"),
    ),
    "frozen-may-bind": Defect(
        "A session that is being moved can be bound.",
        "linearizable",
        _row(ops.reattach.number, admits=_admits_frozen),
    ),
    "sweep-without-looking": Defect(
        "The sweep ends sessions that have changed since it was proposed.",
        "cluster_time",
        several(
            edit(
                sweeps.sweep,
                "record.state_version != version",
                "record.state == TERMINATED and record.state_version != version",
            ),
            edit(sweeps.sweep, "if due is not None:", "if record.state != TERMINATED:"),
            edit(sweeps.sweep, "*due", "*(due or (TERMINATED, TTL_EXPIRED))"),
        ),
    ),
    "audit-event-dropped": Defect(
        "A detach produces no audit event.",
        "versions",
        attribute(machines.Step, "commit", _no_event("Detached")),
    ),
    "previous-owner-not-named": Defect(
        "The audit event of a failover names the new owner as the previous one.",
        "previous_owner",
        edit(machines.Step.commit, "with_previous_owner(detail, old.owner)", "with_previous_owner(detail, owner)"),
    ),
    "previous-owner-named-too-early": Defect(
        "Events name the previous owner below level 6, where the last release computes another hash chain.",
        "previous_owner",
        edit(machines.Step.commit, "machine.level >= PREVIOUS_OWNER_LEVEL", "True"),
    ),
    "version-not-raised": Defect(
        "A renewal does not increment the version.",
        "versions",
        edit(transitions._renew, "record.state_version + 1", "record.state_version"),
    ),
    "begins-while-owned": Defect(
        "An ended session is revived while its isolated owner still acts for it.",
        "dual_owner",
        edit(sweeps.has_stopped, "now_ms - jumped_ms >= record.fence_until_ms", "True"),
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
        edit(
            nodes.change_table,
            "machine = step.machine",
            "machine = step.machine\nexpected_version = machine.table.version",
        ),
    ),
    "bulk-change-cut-short": Defect(
        "A bulk change of the shared table applies only its first 32 entries.",
        "shared_table",
        edit(nodes.change_table, "changes = op", f"changes = op\nchanges = changes[:{ops.TABLE_CHANGES_MAX}]"),
    ),
    "value-lost-in-a-move": Defect(
        "A session loses its value when it is transferred.",
        "linearizable",
        edit(transitions._transfer, "transferred=True,", "transferred=True, value=None,"),
    ),
    "value-not-replaced": Defect(
        "`set_value` succeeds, but the session keeps its old value.",
        "linearizable",
        edit(transitions._set_value, "(record, value)", "(record, record.value)"),
    ),
    "value-survives-the-end": Defect(
        "An ended session keeps its value.",
        "linearizable",
        edit(sweeps._tombstone, "value=None,", ""),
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
        attribute(scans, "ended_with_owner", lambda _: _never_ended),
    ),
    "ttl-not-checked": Defect(
        "Sessions outlive their TTL.",
        "cluster_time",
        edit(transitions.standing, "now_ms >= record.expires_at_ms", "False"),
    ),
}
