"""Random lives of a few ids, which end and restart constantly while old operations are resent.

Two things must hold. No version or epoch of an id ever goes back. And no node becomes the owner of an id while a
process that is unaware of its loss may still act for it.
"""

import random
from collections import Counter
from typing import Any

import pytest

from raftstore.members import Member
from raftstore.ownership import StateMachine
from raftstore.ownership.records import ATTACHED, SessionRecord
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.ownership.sweep import DueIndex
from raftstore.protocol import ops
from tests.support.effort import some_of
from tests.support.machines import check_state, encode_batch, encode_map, pack

pytestmark = pytest.mark.slow

BINDING = ("t1", "udp", "198.51.100.7:51820")
LEASE_MS = 3_030
STEPS = 250
Process = tuple[str, int]


class Lives:
    """One machine, three nodes, and a record of who may believe that it owns what.

    `true_ms` is real elapsed time. Cluster time also jumps, as after a stop of all nodes.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.machine = StateMachine()
        self.due = DueIndex(self.machine)
        self.true_ms = self.index = self.seq = 0
        self.incarnation = dict.fromkeys("abc", 1)
        self.lease_end: dict[Process, int] = {}  # until when a process acts if it receives nothing more
        self.holder: dict[str, Process] = {}
        self.unaware: dict[str, dict[Process, int]] = {}  # who lost an id unasked, and acts this much longer
        self.best: dict[str, tuple[int, int]] = {}  # the greatest epoch and version of each id
        self.past: list[tuple[str, ops.Operation, tuple[Any, ...]]] = []
        self.silent = ""  # a node that is cut off
        self.seen: Counter[str] = Counter()
        for node in "abc":
            self.do(node, ops.join)
        settings = {"tombstone_keep_ms": self.rng.choice((1, 500, 9_000)), "reattach_window_ms": 2_000}
        self.index += 1
        members = [Member(node, f"{node}:1") for node in "abc"]
        self.machine.apply(self.index, 1, encode_map(1, members, settings | {"sessions_max": self.rng.choice((3, 50))}))

    def do(self, node: str, op: ops.Operation, *fields: Any, jump_ms: int | None = None) -> str:
        self.seq += 1
        packed = pack(op, self.seq, 2**50, *fields)
        incarnation = self.incarnation[node]
        self.index += 1
        entry = encode_batch(self.machine.clock_ms, 0, jump_ms, [(node, incarnation, 0, [packed])])
        applied = self.machine.apply(self.index, 1, entry)
        self.due.note(applied.due_earlier)
        reason = applied.groups[0][2][0][1][0]
        asker = (node, incarnation)
        if reason is None and op in (ops.join, ops.renew_lease):
            self.lease_end[asker] = self.true_ms + LEASE_MS
        if reason is None and op is ops.leave:
            self.lease_end[asker] = self.true_ms
        for record in applied.changed:
            self.changed(record, asker if op.gives_up else None)
        assert check_state(self.machine) == []
        return str(reason or "OK")

    def changed(self, record: SessionRecord, has_given_up: Process | None) -> None:
        sid = record.session_id
        epoch, version = self.best.get(sid, (0, 0))
        assert record.state_version > version and record.epoch >= epoch, record
        self.best[sid] = (record.epoch, record.state_version)
        owner = (record.owner, record.owner_inc) if record.state == ATTACHED else None
        unaware = self.unaware.setdefault(sid, {})
        holder = self.holder.pop(sid, None)
        if holder is not None and holder != owner:
            unaware[holder] = self.lease_end[holder]
        if has_given_up is not None:
            unaware.pop(has_given_up, None)
        if owner is not None:
            self.holder[sid] = owner
            acting = [other for other, until_ms in unaware.items() if other != owner and until_ms > self.true_ms]
            assert not acting, f"{owner} owns {sid}, and {acting} may still act for it"

    def step(self) -> None:
        rng = self.rng
        passed_ms = rng.choice((0, 1, 50, 700))
        self.true_ms += passed_ms
        self.machine.clock_ms += passed_ms
        if rng.random() < 0.05:
            self.silent = rng.choice(("", "a", "b", "c"))
        able = "abc".replace(self.silent, "")
        for node in able:
            self.do(node, ops.renew_lease)
        sid, node = rng.choice("xyz"), rng.choice(able)
        record = self.machine.sessions.get(sid)
        version = rng.randint(1, 9) if record is None else record.state_version
        if record is not None and record.owner in able and rng.random() < 0.5:
            node = record.owner
        if rng.random() < 0.03:
            self.incarnation[node] += 1
            self.do(node, ops.join)
        elif rng.random() < 0.01:
            self.do(node, ops.leave)
        choices: tuple[tuple[ops.Operation, Any], ...] = (
            (ops.create, (BINDING, rng.choice((1, 900, 60_000)))),
            (ops.create, (BINDING, 60_000)),
            (ops.revive, (BINDING, 60_000, None, version)),
            (ops.revive, (BINDING, 60_000, None, version)),
            (ops.reattach, (version, BINDING, None)),
            (ops.detach, (version, "X")),
            (ops.terminate, (version, "X", rng.random() < 0.7)),
            (ops.freeze, (version, "MIGRATION", rng.choice("abc"))),
            (ops.transfer, (version,)),
            (ops.resume, (version, BINDING)),
            (ops.failover, (version, BINDING)),
        )
        op, fields = rng.choice(choices)
        self.seen[f"{op.name} {self.do(node, op, sid, *fields)}"] += 1
        if op is not ops.create:
            self.past.append((node, op, (sid, *fields)))
        self.arrive_late()
        candidates, floor = self.due.due(self.machine.clock_ms, 100), self.machine.floor
        if candidates:
            self.do(rng.choice(able), ops.sweep, candidates)
        self.seen["forgotten"] += self.machine.floor > floor
        if rng.random() < 0.02:
            self.do(able[0], ops.renew_lease, jump_ms=rng.choice((0, 5_000, 3_600_000)))
        if rng.random() < 0.05:
            self.machine = restore(list(FrozenState(self.machine).chunks()))
            self.due = DueIndex(self.machine)

    def arrive_late(self) -> None:
        """An old operation arrives now. If the version that it names is outdated, it changes nothing."""
        if not self.past:
            return
        node, op, (sid, *fields) = self.rng.choice(self.past[-60:])
        before = self.machine.sessions.get(sid)
        if before is None or before.state_version != fields[3 if op is ops.revive else 0]:
            assert self.do(node, op, sid, *fields) != "OK" and self.machine.sessions.get(sid) == before
            self.seen["late"] += 1


@pytest.mark.parametrize("first", some_of(range(0, 60, 30)))
def test_no_life_of_an_id_goes_back_or_overlaps_with_the_one_before(first: int) -> None:
    """This holds across operators, sweeps, restarts, cluster time jumps, full tables and restored snapshots."""
    seen: Counter[str] = Counter()
    for seed in range(first, first + 30):
        lives = Lives(seed)
        for _ in range(STEPS):
            lives.step()
        seen += lives.seen
    often = ("create OK", "revive OK", "revive OWNER_STILL_LIVE", "create SESSION_TERMINATED")
    assert min(seen[what] for what in (*often, "forgotten", "late")) > 20, seen
