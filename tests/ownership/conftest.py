"""Drives one ownership machine the way a small cluster would, with a clock that moves only on demand."""

from collections.abc import Iterable
from typing import Any

import pytest

from raftstore.members import Member, Setting
from raftstore.ownership.machine import StateMachine, Step
from raftstore.ownership.records import SessionRecord
from raftstore.protocol import ops
from tests.support.machines import check_change, check_state, drop_forgotten, encode_batch, encode_map, pack, records_of

INCARNATIONS = {"a": 101, "b": 202, "c": 303}
BINDING = ("t1", "udp", "198.51.100.7:51820")
FAR_MS = 2**50


class Driver:
    """A machine that nodes a, b and c have joined.

    `do` sends one operation in an entry of its own and returns (reason or "OK", record).
    """

    def __init__(self, nodes: str = "abc") -> None:
        self.machine = StateMachine()
        self.now_ms = 1_000
        self.index = 0
        self.seq = 0
        self.low = 0
        self.map_version = 0
        self.applied: Step
        self.entries: list[tuple[int, bytes]] = []
        for node in nodes:
            assert self.do(node, ops.join)[0] == "OK"

    def raw(self, data: bytes) -> Step:
        self.index += 1
        self.entries.append((self.index, data))
        before, floor = records_of(self.machine), self.machine.floor
        self.applied = self.machine.apply(self.index, 1, data)
        for record in self.applied.changed:
            assert check_change(before.get(record.session_id), record, floor) == []
            before[record.session_id] = record
        drop_forgotten(before, self.machine)
        assert before == records_of(self.machine)
        assert check_state(self.machine) == []
        return self.applied

    def batch(self, *groups: tuple[str, int, int, list[bytes]], jump: int | None = None, wall_ms: int = 0) -> Step:
        return self.raw(encode_batch(self.now_ms, wall_ms, jump, groups))

    def change_map(self, members: str | Iterable[Member] = "abc", level: int = 1, **settings: Setting) -> Step:
        """Put a cluster map with exactly these members and settings into the log."""
        self.map_version += 1
        all_members = [member if isinstance(member, Member) else Member(member, "h:1") for member in members]
        return self.raw(encode_map(self.map_version, all_members, settings, level=level, stamp_ms=self.now_ms))

    def send(
        self, node: str, op: ops.Operation, *args: Any, inc: int | None = None, deadline: int = FAR_MS
    ) -> list[tuple[int, Any]]:
        self.seq += 1
        incarnation = INCARNATIONS[node] if inc is None else inc
        return self.batch((node, incarnation, self.low, [pack(op, self.seq, deadline, *args)])).groups[0][2]

    def do(self, node: str, op: ops.Operation, *args: Any, **kwargs: Any) -> tuple[str, SessionRecord | None]:
        ((_, (code, record)),) = self.send(node, op, *args, **kwargs)
        return str(code or "OK"), record

    def pass_ms(self, ms: int, alive: str = "") -> None:
        """Let cluster time pass, with the named nodes renewing their leases."""
        end_ms = self.now_ms + ms
        while self.now_ms < end_ms:
            self.now_ms = min(end_ms, self.now_ms + 3_000)
            for node in alive:
                assert self.do(node, ops.renew_lease)[0] == "OK"
        if not alive:
            self.batch()

    def version(self, session_id: str = "s") -> int:
        return self.machine.sessions[session_id].state_version

    def session(self, state: str, session_id: str = "s") -> None:
        """Create a session at node a and bring it into `state`. In the state "transferred" node b already owns it."""
        binding = None if state == "recovering" else BINDING
        assert self.do("a", ops.create, session_id, binding, 600_000)[0] == "OK"
        if state in ("frozen", "transferred"):
            assert self.do("a", ops.freeze, session_id, 1, "MIGRATION", "b")[0] == "OK"
        if state == "transferred":
            assert self.do("a", ops.transfer, session_id, 2)[0] == "OK"
        if state == "terminated":
            assert self.do("a", ops.terminate, session_id, 1, "POLICY")[0] == "OK"


@pytest.fixture
def driver() -> Driver:
    """A cluster of three live nodes at cluster time 1000."""
    return Driver()


@pytest.fixture
def new_driver() -> type[Driver]:
    """The class itself, for tests that need several clusters or one with other nodes."""
    return Driver
