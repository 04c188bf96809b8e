"""Drives the ownership machine in tests, and checks its state.

`check_state` and `check_change` say what must hold in every state and across every change. They return sentences
instead of raising, so that a test reports everything that is wrong at once.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgpack

from raftstore.members import ClusterMap, MapEntry, Member, Setting, pack_map_entry
from raftstore.ownership import records as r
from raftstore.ownership.batches import join_batch, pack_group, pack_op
from raftstore.ownership.machine import StateMachine, Step, Tally
from raftstore.ownership.records import SessionRecord
from raftstore.ownership.snapshot import PACKED_SESSIONS, SESSIONS, FrozenState, _header
from raftstore.protocol.ops import Flag, Operation


def chunks_of(machine: StateMachine) -> list[bytes]:
    """A snapshot of the machine."""
    state = FrozenState(machine)
    try:
        return list(state.chunks())
    finally:
        state.release()


def as_rows(chunks: list[bytes], data_format: int) -> list[bytes]:
    """The same snapshot as a release with data format 3 or 4 has stored it, with a row for each session."""
    header, *rest = map(msgpack.unpackb, chunks)
    header[2] = data_format
    for chunk in rest:
        if chunk[0] == PACKED_SESSIONS:
            chunk[:] = SESSIONS, [[name, *msgpack.unpackb(body)] for name, body in zip(*chunk[1:], strict=True)]
    return [msgpack.packb(chunk) for chunk in (header, *rest)]


def pack(op: Operation, seq: int, deadline_ms: int, *fields: Any) -> bytes:
    """The operation as a node packs it. Fields at the end may be omitted."""
    left_out = [False if isinstance(field, Flag) else None for field in op.fields[len(fields) :]]
    return pack_op(op, seq, deadline_ms, (*fields, *left_out))


def encode_map(
    version: int,
    members: Iterable[Member],
    settings: Mapping[str, Setting],
    *,
    level: int = 1,
    stamp_ms: int = 0,
    wall_ms: int = 0,
) -> bytes:
    """The payload of an entry with a cluster map. The settings may leave out the name of their table."""
    cluster_map = ClusterMap(version, "c1", level, tuple(sorted(members)), tuple(sorted(settings.items())))
    return pack_map_entry(MapEntry(stamp_ms, wall_ms, "an operator", cluster_map))


def encode_batch(
    stamp_ms: int,
    wall_ms: int,
    resume_jump_ms: int | None,
    groups: Iterable[tuple[str, int, int, Sequence[bytes]]],
) -> bytes:
    """The payload of one entry. Each group is (node_id, incarnation, low_seq, packed ops)."""
    return join_batch(stamp_ms, wall_ms, resume_jump_ms, [pack_group(*group) for group in groups])


def records_of(machine: StateMachine) -> dict[str, SessionRecord]:
    """All sessions of a machine by id, in creation order."""
    return {record.session_id: record for record in machine.sessions.values()}


def outcome(step: Step) -> tuple[Any, ...]:
    """What an entry has done, in a comparable form."""
    return (
        (step.now_ms, step.groups, step.events, step.events_packed, step.head),
        (step.changed, step.due_earlier, step.node_changed, step.resumed),
    )


def state_digest(machine: StateMachine) -> bytes:
    """SHA-256 of the whole state in sorted order.

    Two replicas have the same digest if and only if their states are equal.
    """
    pack, state = msgpack.Packer().pack, FrozenState(machine)
    try:
        total = hashlib.sha256(pack(_header(state)[:3]))
        for _, node in sorted(state.nodes.items()):
            memory = state.remembered[node.node_id]
            total.update(pack((node, memory.low_seq, sorted(memory.results.items(), key=lambda item: item[0]))))
        for record in sorted(machine.sessions.values()):
            total.update(pack(record))
        total.update(pack(list(state.table.entries.items())))
        return total.digest()
    finally:
        state.release()


def check_state(machine: StateMachine) -> list[str]:
    """All broken invariants of the state, as sentences. The list is empty if all hold."""
    problems = [
        f"session {session_id}: {problem}"
        for session_id, record in records_of(machine).items()
        for problem in _check_session(machine, session_id, record)
    ]
    problems += _check_nodes(machine)
    tally = Tally()
    for record in machine.sessions.values():
        tally.add(record, 1)
    for name, kept, counted in (
        ("owned", machine.tally.owned, tally.owned),
        ("attached", machine.tally.attached, tally.attached),
    ):
        if {k: v for k, v in kept.items() if v} != {k: v for k, v in counted.items() if v}:
            problems.append(f"tally of sessions {name} is {kept}, counted {counted}")
    if machine.tally.ended != tally.ended:
        problems.append(f"tally of ended sessions is {machine.tally.ended}, counted {tally.ended}")
    if len(machine.head) != 32:
        problems.append("chain head is not 32 bytes")
    return problems


def _check_session(machine: StateMachine, session_id: str, s: SessionRecord) -> list[str]:
    rules = (
        (s.session_id == session_id, "filed under another id"),
        (r.ATTACHED <= s.state <= r.TERMINATED, "unknown state"),
        (s.owner in machine.nodes or s.state == r.TERMINATED, "the machine does not know its owner"),
        (1 <= s.epoch <= s.state_version, "epoch outside 1 to state_version"),
        (s.state != r.ATTACHED or s.binding is not None, "bound while ATTACHED"),
        (s.state != r.TERMINATED or s.binding is None, "without a binding after its end"),
        ((s.reattach_by_ms is not None) == (s.state == r.RECOVERING), "reattach_by exactly while RECOVERING"),
        ((s.freeze_by_ms is not None) == (s.state == r.FROZEN), "freeze_by exactly while FROZEN"),
        ((s.target is not None) == (s.state == r.FROZEN), "target exactly while FROZEN"),
        (not s.transferred or (s.state == r.FROZEN and s.owner == s.target), "transferred means owned by the target"),
        (s.state != r.FROZEN or s.transferred == (s.owner == s.target), "owned by the target means transferred"),
        (s.state != r.TERMINATED or bool(s.reason), "terminated without a reason"),
        (s.created_at_ms <= machine.clock_ms and s.created_at_ms < s.expires_at_ms, "impossible times"),
        (s.fence_until_ms == 0 or s.state == r.TERMINATED, "a fence before its end"),
    )
    return [problem for holds, problem in rules if not holds]


def _check_nodes(machine: StateMachine) -> list[str]:
    problems = []
    if list(machine.nodes) != list(machine.remembered):
        problems.append("nodes and remembered results differ")
    for node_id, node in machine.nodes.items():
        memory = machine.remembered[node_id]
        if node.node_id != node_id:
            problems.append(f"node {node_id}: filed under another id")
        if node.incarnation in node.former:
            problems.append(f"node {node_id}: current incarnation is a former one")
        if node.left and node.lease_until_ms > machine.clock_ms:
            problems.append(f"node {node_id}: left with a running lease")
        if min(memory.results, default=memory.low_seq) < memory.low_seq:
            problems.append(f"node {node_id}: remembers what it forgot")
    return problems


def drop_forgotten(known: dict[str, SessionRecord], machine: StateMachine) -> None:
    """Remove from `known` what the machine has forgotten since, which must be tombstones up to the floor."""
    for session_id in [session_id for session_id in known if session_id not in machine.sessions]:
        record = known.pop(session_id)
        assert record.state == r.TERMINATED and record.state_version <= machine.floor


def check_change(old: SessionRecord | None, new: SessionRecord, floor: int = 0) -> list[str]:
    """All rules that a transition breaks, as sentences.

    The version must grow by one. The epoch must grow by one if the owner changes, and may with a new binding.
    """
    if old is None:
        first = new.state_version == new.epoch == floor + 1
        return [] if first else [f"session {new.session_id}: begins at version {new.state_version}"]
    begins_again = old.state == r.TERMINATED
    is_for_a_handle = new.state == r.ATTACHED and new.epoch > old.epoch  # test_takes.py says when.
    same_origin = new.created_at_ms == old.created_at_ms and new.policy == old.policy
    rules = (
        (old.session_id == new.session_id, "became another session"),
        (new.state_version == old.state_version + 1, "state_version did not grow by one"),
        (
            new.epoch == old.epoch + (begins_again or new.owner != old.owner or is_for_a_handle),
            "epoch + 1 exactly when it begins anew",
        ),
        (new.nonce >= old.nonce or begins_again, "nonce went back"),
        ((new.tokens or b"").startswith(old.tokens or b"") or new.state == r.TERMINATED, "forgot a spent token"),
        (same_origin or begins_again, "origin changed"),
        (new.state in (r.ATTACHED, r.RECOVERING) or not begins_again, "ended twice"),
    )
    return [f"session {new.session_id}: {problem}" for holds, problem in rules if not holds]
