"""The ownership machine on random bytes: it never raises, follows its table, and gives the same result everywhere."""

import hashlib
import os
import random
import subprocess
import sys
from pathlib import Path

import pytest

import raftstore
from raftstore.members import LEARNER, VOTER, WITNESS, Member
from raftstore.ownership.events import EVENT_NAMES
from raftstore.ownership.machine import StateMachine, Step
from raftstore.ownership.records import TERMINATED, SessionRecord
from raftstore.ownership.transitions import TABLE
from raftstore.protocol import ops
from raftstore.types import POLICIES, Reason
from tests.support.effort import some_of
from tests.support.machines import (
    check_change,
    check_state,
    drop_forgotten,
    encode_batch,
    encode_map,
    outcome,
    pack,
    records_of,
    state_digest,
)

pytestmark = pytest.mark.real_clock

OPS = 10_000
PARAMS = {"sessions_max": 60, "tombstone_keep_ms": 9_000}
FUZZ_ROUND = 400  # Byte strings per machine. With many more, a changed timestamp would have ended all its sessions.
FUZZ_STRINGS = int(os.environ.get("RAFTSTORE_FUZZ", "100000"))
BINDINGS = (("t1", "udp", "198.51.100.7:51820"), ("t2", "tcp", "203.0.113.9:4500"), None)


FOREIGN = (
    b"\xc0",
    b"\xc1",
    b"\xc3",
    b"\xa0",
    b"\xcb\x7f\xf8" + bytes(6),
    b"\xdf\xff\xff\xff\xff",
    b"\xdd\xff\xff\xff\xff",
    b"\x91" * 600,
    b"\xcf" + b"\xff" * 8,
    b"\xd3\x80" + bytes(7),
    b"\xa2\xff\xfe",
    b"\xd6\xff" + bytes(4),
    b"\x81\x90\x01",
)


def random_op(rng: random.Random, node: str, seq: int, machine: StateMachine) -> bytes:
    """A random operation of `node`. Most of them could be granted."""
    sid = f"s{rng.randrange(len(machine.sessions) + 5)}"
    record = machine.sessions.get(sid)
    for _ in range(8):
        if record is None or (record.owner == node and record.state != 4) or not machine.sessions:
            break
        sid = f"s{rng.randrange(len(machine.sessions))}"
        record = machine.sessions.get(sid)
    fresh = f"s{len(machine.sessions) + rng.randrange(3)}"
    version = max(0, (record.state_version if record else 1) + rng.choice((0, 0, 0, 0, 0, 0, 0, 0, 1, -1)))
    deadline = max(0, machine.clock_ms + (-5_000 if rng.random() < 0.02 else 50_000))
    binding, ttl = rng.choice(BINDINGS), rng.choice((5_000, 600_000, 600_000))
    bound = binding or BINDINGS[0]
    last = rng.randrange(1, 30)
    reason, target = rng.choice(("MIGRATION", "DRAIN")), rng.choice("abcd")
    choices = (
        (20, ops.create, lambda: (rng.choice((sid, fresh, fresh)), binding, ttl, rng.choice((None, *POLICIES)))),
        (4, ops.revive, lambda: (sid, binding, ttl, None, version)),
        (12, ops.reattach, lambda: (sid, version, bound, rng.choice((None, None, version, 1)))),
        (8, ops.detach, lambda: (sid, version, "NO_DELIVERY")),
        (5, ops.renew, lambda: (sid, version, ttl)),
        (6, ops.freeze, lambda: (sid, version, reason, target)),
        (8, ops.transfer, lambda: (sid, version)),
        (6, ops.resume, lambda: (sid, version, binding)),
        (3, ops.thaw, lambda: (sid, version)),
        (6, ops.failover, lambda: (sid, version, binding)),
        (1, ops.terminate, lambda: (sid, version, "POLICY", rng.random() < 0.5)),
        (2, ops.sweep, lambda: ([(s.session_id, s.state_version) for s in list(machine.sessions.values())[-last:]],)),
        (12, ops.renew_lease, lambda: ()),
    )
    _, op, fields = rng.choices(choices, [weight for weight, _, _ in choices])[0]
    return pack(op, seq, deadline, *fields())


class Maker:
    """Makes random entries that fit the current state of the machine, so that many operations are granted."""

    def __init__(self, rng: random.Random, machine: StateMachine) -> None:
        self.rng, self.machine, self.stamp_ms = rng, machine, 1_000
        self.incs, self.seqs, self.ops = dict.fromkeys("abc", 1), dict.fromkeys("abc", 0), 0
        self.maps = 0

    def map_entry(self) -> bytes:
        """A cluster map in which a node may be missing, or may not own sessions."""
        rng = self.rng
        self.maps += 1
        roles = {node: rng.choice((VOTER,) * 8 + (LEARNER, WITNESS, None)) for node in "abc"}
        members = [Member(node, "h:1", role) for node, role in roles.items() if role] or [Member("a", "h:1")]
        settings = {"freeze_timeout_ms": rng.randrange(1, 9_000), **PARAMS}
        return encode_map(self.maps, members, settings, stamp_ms=self.stamp_ms, wall_ms=self.stamp_ms * 2)

    def entry(self) -> bytes:
        rng = self.rng
        self.stamp_ms += rng.choice((0, 0, 1, 10, 20, 300))
        if not self.maps or rng.random() < 0.03:
            return self.map_entry()
        groups = []
        for node in "abc":
            packed = []
            if rng.random() < 0.01:
                self.incs[node], self.seqs[node] = self.incs[node] + 1, 0
            for _ in range(rng.randrange(6)):
                self.seqs[node] += 1
                packed.append(self.op(node, self.seqs[node]))
                if rng.random() < 0.05:
                    packed.append(packed[-1])
            inc = self.incs[node] - (rng.random() < 0.01)
            groups.append((node, inc, max(0, self.seqs[node] - 20), packed))
            self.ops += len(packed)
        jump = rng.randrange(5_000) if rng.random() < 0.01 else None
        return encode_batch(self.stamp_ms, self.stamp_ms * 2, jump, groups)

    def op(self, node: str, seq: int) -> bytes:
        if seq == 1:
            return pack(ops.join, 1, 2**50)
        if self.rng.random() < 0.004:
            return pack(self.rng.choice((ops.drain, ops.leave, ops.join)), seq, 2**50)
        return random_op(self.rng, node, seq, self.machine)


def entries(seed: int, count: int, machine: StateMachine) -> list[bytes]:
    """A random history of `count` operations. Making it changes `machine`."""
    maker, history = Maker(random.Random(seed), machine), []
    while maker.ops < count:
        history.append(maker.entry())
        machine.apply(len(history), 1, history[-1])
    return history


def transcript(seed: int) -> str:
    """Digests of the state, the results and the audit events of one random history, and how much was granted."""
    maker, machine, reported = StateMachine(), StateMachine(), hashlib.sha256()
    for index, data in enumerate(entries(seed, OPS, maker), 1):
        applied = machine.apply(index, 1, data)
        reported.update(repr(outcome(applied)).encode())
        reported.update(applied.events_packed)
    assert state_digest(machine) == state_digest(maker)
    granted = sum(record.state_version for record in machine.sessions.values())
    return f"{state_digest(machine).hex()} {machine.head.hex()} {reported.hexdigest()} {granted}"


def test_equal_input_gives_equal_bytes_in_every_process():
    """Runs ten thousand random operations in processes with different hash seeds."""
    code = f"import sys; sys.path.insert(0, {str(Path(raftstore.__file__).parent.parent)!r})\n"
    code += Path(__file__).read_text()
    code += "\nprint(transcript(7))\n"
    reported = set()
    for seed in ("0", "1"):
        env = {**os.environ, "PYTHONHASHSEED": seed}
        done = subprocess.run(
            [sys.executable, "-c", code], env=env, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stderr
        reported.add(done.stdout)
    assert len(reported) == 1
    assert int(reported.pop().split()[3]) > 500


def test_a_random_history_reaches_every_outcome():
    """Proves that the random histories of this file reach every answer of the machine."""
    machine, seen = StateMachine(), set()
    for index, data in enumerate(entries(2, OPS, StateMachine()), 1):
        applied = machine.apply(index, 1, data)
        seen |= {code for _, _, results in applied.groups for _, (code, _) in results}
    assert check_state(machine) == []
    assert seen == {None, *list(Reason)[:15]}  # all of the machine's refusal reasons except MALFORMED


def mutated(rng: random.Random, data: bytes) -> bytes:
    """Return the bytes with random corruption."""
    changed = bytearray(data)
    for _ in range(rng.choice((1, 1, 2, 8))):
        place = rng.randrange(len(changed) + 1)
        kind = rng.randrange(5)
        if kind == 0 and place < len(changed):
            changed[place] ^= 1 << rng.randrange(8)
        elif kind == 1:
            changed[place:place] = rng.choice(FOREIGN)
        elif kind == 2:
            del changed[place : place + rng.randrange(4)]
        elif kind == 3 and place < len(changed):
            changed[place] = rng.randrange(256)
        else:
            changed[place:place] = changed[: rng.randrange(20)]
    return bytes(changed)


@pytest.mark.timeout(120 + FUZZ_STRINGS // 1_000)
def test_apply_answers_any_bytes_and_only_the_table_changes_sessions():
    """Applies damaged and random entries. The machine never raises, and each change is one step of its table."""
    understood = transitions = 0
    rounds = some_of(range(FUZZ_STRINGS // FUZZ_ROUND))
    for round_ in rounds:
        machine, rng = StateMachine(), random.Random(round_)
        maker = Maker(rng, machine)
        for index in range(1, 30):
            machine.apply(index, 1, maker.entry())
        known = records_of(machine)
        for index in range(30, 30 + FUZZ_ROUND):
            if index % 4 == 2:
                data = valid = maker.entry()
                maker.stamp_ms = min(machine.clock_ms, 2**52)
            else:
                data = rng.randbytes(rng.randrange(40)) if index % 4 == 3 else mutated(rng, valid)
            applied = apply_checked(machine, index, data, known)
            understood += bool(applied.groups)
            transitions += len(applied.changed)
        assert known == records_of(machine)
        assert check_state(machine) == []
    assert understood > len(rounds) * FUZZ_ROUND // 4
    assert transitions > len(rounds) * FUZZ_ROUND // 20


def apply_checked(machine: StateMachine, index: int, data: bytes, known: dict[str, SessionRecord]) -> Step:
    """Apply an entry and check that each change follows the rules for one step."""
    clock_ms, event_seq, floor = machine.clock_ms, machine.event_seq, machine.floor
    applied = machine.apply(index, 1, data)
    assert machine.clock_ms >= clock_ms
    assert machine.event_seq == event_seq + len(applied.events)
    changed = iter(applied.changed)
    for event in applied.events:
        if EVENT_NAMES[event[4]] == "TombstonesForgotten":
            floor = int(event[-2].partition("floor=")[2])
        elif EVENT_NAMES[event[4]] != "Refused" and event[5] is not None:
            record = next(changed)
            old = known.get(record.session_id)
            if EVENT_NAMES[event[4]] == "SessionCreated" and old is not None:  # the same entry forgot it earlier
                assert old.state == TERMINATED and old.state_version <= floor
                old = None
            assert check_change(old, record, floor) == []
            known[record.session_id] = record
    assert next(changed, None) is None
    drop_forgotten(known, machine)
    for event in applied.events:
        kind, from_state, to_state = event[7], event[10], event[11]
        if kind in TABLE and EVENT_NAMES[event[4]] != "Refused":
            assert from_state in TABLE[kind].from_states
            assert to_state in (TABLE[kind].to_states or (from_state,))
    return applied
