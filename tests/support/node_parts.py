"""Parts of one node without a cluster: a clock that the test advances, and a replica whose entries the test creates."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgpack

from raftstore.core.agreement import Agreement
from raftstore.core.lease import ClusterClock, Owned
from raftstore.core.proposals import Answer, Proposals, Request, Requests, Ticket
from raftstore.core.replica import Replica
from raftstore.members import Member
from raftstore.ownership import SessionRecord, StateMachine
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.protocol import ops
from tests.core.asked import Asked
from tests.support.machines import encode_batch, encode_map, pack
from tests.support.virtual_cluster import make_config

MS = 1_000_000
ME, INCARNATION = "vpn-1", 101
OTHERS = {"vpn-2": 202, "vpn-3": 303}
MEMBERS = [Member(f"vpn-{i}", f"vpn-{i}:1") for i in (1, 2, 3)]
REQUESTS = Asked(Requests(make_config()))


class FakeClock:
    """A clock that only the test advances."""

    def __init__(self) -> None:
        self.ns = 10**12
        self.wall = 1_700_000_000_000

    def now_ns(self) -> int:
        return self.ns

    def wall_ms(self) -> int:
        return self.wall

    def pass_ms(self, ms: float) -> None:
        self.ns += int(ms * MS)


class News:
    """Records what the replica reports to the rest of the node."""

    def __init__(self) -> None:
        self.fenced_log: list[tuple[str, int, str]] = []
        self.assigned_log: list[str] = []
        self.late_log: list[SessionRecord] = []
        self.audited_log: list[tuple[int, int, int]] = []
        self.seen_log: list[tuple[str, bool]] = []
        self.is_superseded = False

    def fenced(self, lost: Sequence[tuple[str, int]], reason: str) -> None:
        self.fenced_log += [(session_id, epoch, reason) for session_id, epoch in lost]

    def assigned(self, record: SessionRecord) -> None:
        self.assigned_log.append(record.session_id)

    def committed_late(self, seq: int, record: SessionRecord, has_timed_out: bool) -> None:
        self.late_log.append(record)

    def audited(self, index: int, first_number: int, events: list[Any], head: bytes) -> None:
        self.audited_log.append((index, first_number, len(events)))

    def node_seen(self, node_id: str, is_gone: bool) -> None:
        self.seen_log.append((node_id, is_gone))

    def superseded(self) -> None:
        self.is_superseded = True


class ReplicaRig:
    """A replica of vpn-1 whose entries the test creates. All three nodes have joined, and vpn-1 holds a lease."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.news = News()
        self.owned = Owned(self.clock)
        self.proposals = Proposals(pending_ops_max=100)
        self.cluster_clock = ClusterClock(self.clock)
        self.notified_soon: list[tuple[str, int]] = []
        self.raft = SimpleNamespace(
            is_leader_ready=False, seats={ME: 1}, want_commit=lambda *wanted: self.notified_soon.append(wanted)
        )
        core: Any = SimpleNamespace(
            node_id=ME,
            incarnation=INCARNATION,
            store_id=1,
            clock=self.clock,
            cluster_clock=self.cluster_clock,
            owned=self.owned,
            proposals=self.proposals,
            observer=self.news,
            superseded=self.news.superseded,
            exchange=SimpleNamespace(broadcast_sum=lambda _: None),
            raft=self.raft,
        )
        core.agreement = Agreement(core)
        self.replica = Replica(core, StateMachine())
        self.index = 0
        self.stamp_ms = 1_000
        self._seq_of_others = 0
        self.entry(*[(node_id, inc, 0, [pack(ops.join, 1, 2**50)]) for node_id, inc in OTHERS.items()])
        joined = self.submit(Request(ops.join))
        self.commit(joined)
        self.replica.joined()
        self.owned.extend_lease(self.clock.ns + 3_000 * MS)
        self.owned.keep_until(self.clock.ns + 3_000 * MS)

    # --- making entries
    def entry(self, *groups: tuple[str, int, int, list[bytes]], jump: int | None = None) -> None:
        self.index += 1
        self.raft.received_ns = self.clock.ns
        data = encode_batch(self.stamp_ms, self.clock.wall, jump, groups)
        self.replica.apply(self.index, 1, data)

    def configure(self, members: Sequence[Member] = MEMBERS, level: int = 1, **settings: int | str) -> None:
        """Apply a cluster map with these settings, such as `lease_ttl_ms`. The others have their defaults."""
        self.index += 1
        self.raft.received_ns = self.clock.ns
        self.replica.apply(self.index, 1, encode_map(1, members, settings, level=level, stamp_ms=self.stamp_ms))

    def submit(self, request: Request, *, timeout_ms: int = 2_000) -> PendingCall:
        """Submit a caller's operation, as the core does."""
        if self.replica.machine.level < ops.ADDITIONS_LEVEL:  # The rig starts without a cluster map, at level 1.
            request.additions = ()
        if request.gives_up and request.session_id is not None:
            self.owned.begin_giving_up(request.session_id)
        call = PendingCall()
        call.ticket = Ticket(request, call.answers.append)
        self.proposals.submit(
            call.ticket,
            deadline_ms=self.stamp_ms + timeout_ms,
            timeout_ns=self.clock.ns + timeout_ms * MS,
            begun_ns=self.clock.ns,
        )
        call.low_seq = self.proposals.low_seq
        self.proposals.take(100, 10**6)
        return call

    def group(self, *calls: PendingCall) -> tuple[str, int, int, list[bytes]]:
        """The operations as this node sends them, with its `low_seq` at that time."""
        return (ME, INCARNATION, min(t.low_seq for t in calls), [t.ticket.op for t in calls])

    def commit(self, *calls: PendingCall) -> None:
        self.entry(self.group(*calls))

    def do(self, request: Request) -> Answer:
        call = self.submit(request)
        self.commit(call)
        return call.answers[0]

    def by(self, node_id: str, op: ops.Operation, *args: Any, inc: int | None = None) -> None:
        """Apply another node's operation."""
        self.entry(self.group_by(node_id, op, *args, inc=inc))

    def group_by(
        self, node_id: str, op: ops.Operation, *args: Any, inc: int | None = None
    ) -> tuple[str, int, int, list[bytes]]:
        self._seq_of_others += 1
        return (node_id, inc or OTHERS[node_id], 0, [pack(op, 100 + self._seq_of_others, 2**50, *args)])

    def tell_unknown(self, call: PendingCall) -> None:
        """Advance time until the caller is told that the outcome is unknown. The lease is renewed meanwhile."""
        self.clock.pass_ms(3_000)
        for pending, answer in self.proposals.timed_out(self.clock.ns, self.replica.machine.clock_ms):
            self.replica.finish(pending, answer, self.clock.ns)
        assert [a.decided for a in call.answers] == [False]
        self.owned.extend_lease(self.clock.ns + 3_000 * MS)
        self.owned.keep_until(self.clock.ns + 3_000 * MS)

    # --- snapshots
    def elsewhere(self) -> Elsewhere:
        """Another replica that equals this one so far."""
        return Elsewhere(self)

    def record(self, session_id: str) -> SessionRecord:
        return self.replica.machine.sessions[session_id]


class Elsewhere:
    """A replica at another node, which applies entries that this one does not see. Its state can be installed here."""

    def __init__(self, rig: ReplicaRig) -> None:
        self.machine = copy_of(rig.replica.machine)
        self.index = rig.index
        self.rig = rig

    def entry(self, *groups: tuple[str, int, int, list[bytes]]) -> None:
        self.index += 1
        self.machine.apply(self.index, 1, encode_batch(self.rig.stamp_ms, 0, None, groups))

    def configure(self, **settings: int | str) -> None:
        self.index += 1
        self.machine.apply(self.index, 1, encode_map(1, MEMBERS, settings, stamp_ms=self.rig.stamp_ms))

    def install(self) -> None:
        self.rig.index = self.index
        self.rig.replica.install(copy_of(self.machine))


class PendingCall:
    """A caller, its operation and the answers that it got."""

    def __init__(self) -> None:
        self.ticket: Ticket
        self.low_seq = 0
        self.answers: list[Answer] = []


def copy_of(machine: StateMachine) -> StateMachine:
    chunks = msgpack.unpackb(msgpack.packb(list(FrozenState(machine).chunks())))
    return restore(chunks)
