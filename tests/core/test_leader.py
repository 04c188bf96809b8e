"""The duties of a leader: it builds batches within bounds, resumes the cluster clock, and maintains the machine."""

from types import SimpleNamespace
from typing import Any

from raftstore.config.tables import LimitsTable, TimingTable
from raftstore.core.leader import ENTRIES_IN_FLIGHT_MAX, FORWARDED_GROUPS_MAX, LeaderDuties
from raftstore.core.proposals import Answer, Request
from raftstore.ownership import batches
from raftstore.ownership.batches import pack_op
from raftstore.protocol import ops
from raftstore.raft.pysyncobj_adapter import FOLLOWER, LEADER
from tests.support.machines import pack
from tests.support.node_parts import ReplicaRig
from tests.support.virtual_cluster import BINDING, asked, ready_world, requests_of


class FakeRaft:
    """The part of a Raft node that the leader's duties use."""

    def __init__(self) -> None:
        self.role = LEADER
        self.is_leader_ready = True
        self.is_transferring = False
        self.voter_time_ms: int | None = None
        self.term = 3
        self.last_applied = 10
        self.proposed: list[list[Any]] = []
        self.wanted: list[tuple[str, int]] = []
        self.journal = SimpleNamespace(has_room=True, last_index=10)

    @property
    def takes_proposals(self) -> bool:
        return self.is_leader_ready and not self.is_transferring and self.journal.has_room

    def want_commit(self, peer: str, index: int) -> None:
        self.wanted.append((peer, index))

    def propose(self, data: bytes) -> int | None:
        batch = batches.decode_batch(data)
        assert batch is not None
        self.proposed.append(batch)
        self.journal.last_index += 1
        return int(self.journal.last_index)


class Rig:
    def __init__(self, *, batch_ops_max: int = 4, entry_bytes_max: int = 4_096) -> None:
        self.replica_rig = ReplicaRig()
        self.raft: Any = FakeRaft()
        self.own: list[tuple[bytes, int]] = []
        self.submitted: list[Request] = []
        self.reports: list[str] = []
        core: Any = SimpleNamespace(
            clock=self.replica_rig.clock,
            cluster_clock=self.replica_rig.cluster_clock,
            raft=self.raft,
            replica=self.replica_rig.replica,
            exchange=SimpleNamespace(take_group=lambda *_: self.own.pop(0) if self.own else (b"", 0)),
            submit=lambda ticket: self.submitted.append(ticket.request),
            observer=SimpleNamespace(report=lambda kind, _: self.reports.append(kind)),
            config=SimpleNamespace(
                limits=LimitsTable(batch_ops_max=batch_ops_max, entry_bytes_max=entry_bytes_max), timing=TimingTable()
            ),
            proposals=SimpleNamespace(unsent_count=0),
        )
        self.duties = LeaderDuties(core)

    def forward(self, node_id: str, count: int, *, inc: int = 202, padding: int = 0) -> bool:
        name = "x" * padding or "s"
        packed = [pack(ops.detach, seq, 2**50, name, 1, "X") for seq in range(count)]
        return self.duties.accept_forwarded(batches.pack_group(node_id, inc, 0, packed), "vpn-2", 202)

    def sizes(self) -> list[list[int]]:
        """For each batch, the number of operations in each of its groups."""
        return [[len(group[3]) for group in batch[3]] for batch in self.raft.proposed]


def test_groups_of_several_nodes_share_a_batch_up_to_its_bound() -> None:
    """The leader's own operations come first, then the groups of others in order. Groups are never split."""
    rig = Rig()
    rig.own.append((batches.pack_group("vpn-1", 101, 0, [pack(ops.drain, 1, 2**50)]), 1))
    assert rig.forward("vpn-2", 2) and rig.forward("vpn-2", 2) and rig.forward("vpn-2", 4)
    assert rig.duties.propose()
    assert rig.sizes() == [[1, 2], [2], [4]]
    assert (rig.duties.batches, rig.duties.batched_ops) == (3, 9)


def test_a_leader_that_is_busy_with_its_own_callers_adds_a_forwarded_group_to_each_batch() -> None:
    """Otherwise the others could not renew their leases, and would lose all their sessions."""
    rig = Rig()
    full = batches.pack_group("vpn-1", 101, 0, [pack(ops.drain, seq, 2**50) for seq in range(4)]), 4
    rig.own += [full, full, full]
    assert rig.forward("vpn-2", 1) and rig.forward("vpn-2", 4)
    assert rig.duties.propose()
    assert rig.sizes() == [[4, 1], [4, 4], [4]]


def test_a_batch_keeps_within_its_bytes() -> None:
    """A group that would make the entry too large goes into the next one."""
    rig = Rig(batch_ops_max=100)
    assert rig.forward("vpn-2", 36, padding=64) and rig.forward("vpn-2", 36, padding=64)
    rig.duties.propose()
    assert rig.sizes() == [[36], [36]]
    assert not rig.forward("vpn-2", 60, padding=64)  # This is more than an entry may hold.


def test_a_lowered_limit_sends_larger_groups_back() -> None:
    """An operator lowers `limits.entry_bytes_max` while large groups wait at the leader. That must stop no node."""
    world = ready_world(1)
    requests = requests_of(world)
    leader = world.nodes[world.leader or ""]
    other = next(node for node in world.nodes.values() if node is not leader)
    for node in world.nodes.values():
        node.sync_ms = 300  # Entries pile up, so that further operations wait.
    raft = leader.cor.raft
    while raft.journal.last_index - raft.last_applied < ENTRIES_IN_FLIGHT_MAX:
        leader.submit(requests.create(f"s{raft.journal.last_index}", None, None, None, None))
        world.run(3)
    callers = [other.submit(requests.change_table(0, [("name", bytes(1_000))], 10_000)) for _ in range(400)]
    assert world.run_until(lambda: leader.cor.leader.forwarded, 50)
    smaller = leader.cor.journal.map.with_settings({"limits.entry_bytes_max": 65_536})  # type: ignore[union-attr]
    assert asked(world, leader.node_id, smaller) is None
    assert world.run_until(lambda: all(caller.answer is not None for caller in callers))
    assert [caller.answer.reason for caller in callers if caller.answer is not None].count(None) == 1
    assert leader.failed is None


def test_only_a_few_entries_are_in_flight_at_a_time() -> None:
    """Further operations accumulate meanwhile, so that batches grow with the load."""
    rig = Rig(batch_ops_max=1)
    for _ in range(6):
        assert rig.forward("vpn-2", 1)
    rig.duties.propose()
    assert len(rig.raft.proposed) == 4
    rig.raft.last_applied += 1
    rig.duties.propose()
    assert len(rig.raft.proposed) == 5


def test_a_forwarded_group_is_accepted_only_from_the_process_that_made_it() -> None:
    """The leader refuses a group of another node or incarnation, one that is too large, and garbage."""
    rig = Rig()
    assert rig.forward("vpn-2", 1)
    assert not rig.forward("vpn-3", 1)
    assert not rig.forward("vpn-2", 1, inc=203)
    assert not rig.forward("vpn-2", 5)
    assert not rig.duties.accept_forwarded(b"\xc1", "vpn-2", 202)
    rig.raft.is_leader_ready = False
    assert not rig.forward("vpn-2", 1)


def test_forwarded_groups_wait_in_a_bounded_queue() -> None:
    """Beyond the bound the leader refuses groups, and their senders retry."""
    rig = Rig()
    assert all(rig.forward("vpn-2", 1) for _ in range(FORWARDED_GROUPS_MAX))
    assert not rig.forward("vpn-2", 1)


def test_a_deposed_leader_drops_forwarded_groups() -> None:
    """The senders send their groups to the next leader, so they must not appear here again."""
    rig = Rig()
    assert rig.forward("vpn-2", 1)
    rig.raft.role = FOLLOWER
    assert not rig.duties.propose()
    rig.raft.role = LEADER
    assert not rig.duties.propose() and rig.raft.proposed == []


def test_nothing_is_proposed_before_ready_or_while_leadership_is_handed_over() -> None:
    """The operations stay in the queue."""
    rig = Rig()
    assert rig.forward("vpn-2", 1)
    rig.raft.is_transferring = True
    assert not rig.duties.propose()
    rig.raft.is_transferring, rig.raft.is_leader_ready = False, False
    assert not rig.duties.propose()
    rig.raft.is_leader_ready = True
    assert rig.duties.propose() and rig.sizes() == [[1]]


def test_a_leader_whose_disk_cannot_keep_up_accepts_nothing() -> None:
    """Other nodes resend their groups later. Groups that arrived earlier wait here."""
    rig = Rig()
    assert rig.forward("vpn-2", 1)
    rig.raft.journal.has_room = False
    assert not rig.forward("vpn-2", 1) and not rig.duties.propose()
    rig.raft.journal.has_room = True
    assert rig.forward("vpn-2", 1) and rig.duties.propose() and rig.sizes() == [[1, 1]]


def test_an_unanchored_leader_resumes_first_and_once_per_term() -> None:
    """It proposes an empty batch with the clock's jump. All operations wait until that is applied."""
    rig = Rig()
    rig.replica_rig.cluster_clock.is_live = False
    rig.replica_rig.clock.wall += 5_000
    assert rig.forward("vpn-2", 1)
    assert rig.duties.propose() and not rig.duties.propose()
    ((stamp_ms, wall_ms, jump_ms, groups),) = rig.raft.proposed
    assert (jump_ms, groups) == (5_000, []) and stamp_ms == 1_000
    assert wall_ms == rig.replica_rig.clock.wall
    rig.raft.term += 1
    assert rig.duties.propose()


def test_a_leader_does_not_trust_a_voter_whose_cluster_time_is_years_ahead() -> None:
    """Otherwise every disk would store that time, and cluster time never goes back."""
    rig = Rig()
    rig.replica_rig.cluster_clock.is_live = False
    rig.raft.voter_time_ms = 2**53 - 1
    assert rig.duties.propose()
    ((stamp_ms, _, _, _),) = rig.raft.proposed
    assert stamp_ms == 1_000 and rig.reports == ["CLOCK_NOT_RESUMED"]


def test_a_jump_does_not_double_count_the_wait_for_a_majority() -> None:
    """The leader started 3 s ago, and the last entry is 5 s old. So sessions have aged by 5 s, not by 8."""
    rig = Rig()
    rig.replica_rig.cluster_clock.is_live = False
    rig.replica_rig.clock.wall += 5_000
    rig.replica_rig.clock.pass_ms(3_000)
    assert rig.duties.propose()
    stamp_ms, _, jump_ms, _ = rig.raft.proposed[0]
    assert stamp_ms + jump_ms == rig.replica_rig.replica.machine.clock_ms + 5_000


def test_no_jump_when_a_voter_of_the_election_knew_the_time() -> None:
    """The cluster did not stop, so its time continues, and only the leases restart."""
    rig = Rig()
    rig.replica_rig.cluster_clock.is_live = False
    rig.replica_rig.clock.wall += 5_000
    rig.raft.voter_time_ms = 0
    assert rig.duties.propose()
    assert rig.raft.proposed[0][2] == 0


def test_a_stop_beyond_the_bound_counts_up_to_it() -> None:
    """Otherwise a session that has expired after 23 hours would be alive after 25."""
    rig = Rig()
    rig.replica_rig.cluster_clock.is_live = False
    rig.replica_rig.clock.wall += 86_400_001
    assert rig.duties.propose()
    assert rig.raft.proposed[0][2] == 86_400_000 and rig.reports == ["CLOCK_NOT_RESUMED"]


def test_timestamps_never_go_back() -> None:
    """This holds even if the local estimate is behind the last applied entry."""
    rig = Rig()
    rig.replica_rig.cluster_clock.anchor(10)
    assert rig.forward("vpn-2", 1)
    rig.duties.propose()
    assert rig.raft.proposed[0][0] == rig.replica_rig.replica.machine.clock_ms == 1_000


def test_the_leader_submits_one_sweep_at_a_time() -> None:
    """It waits for an answer before the next one."""
    rig = Rig()
    rig.replica_rig.by("vpn-2", ops.create, "s", tuple(BINDING), 100)
    rig.replica_rig.clock.pass_ms(2_000)
    rig.duties.tick()
    rig.duties.tick()
    assert [request.op for request in rig.submitted] == [ops.sweep]
    assert rig.submitted[0].fields == ([("s", 1)],)


def test_the_leader_notifies_all_nodes_when_a_lease_has_ended() -> None:
    """No session is due, but an entry must carry the time. It is proposed only until the machine has that time."""
    rig = Rig()
    replica = rig.replica_rig
    replica.clock.pass_ms(3_000)
    rig.duties.tick()
    assert not rig.submitted
    replica.clock.pass_ms(100)
    rig.duties.tick()
    assert [(request.op, request.fields) for request in rig.submitted] == [(ops.sweep, ([],))]
    replica.stamp_ms += 3_100
    replica.entry()
    [sweep] = rig.duties._sweeps
    sweep.answered(Answer(True, None))
    rig.duties.tick()
    assert len(rig.submitted) == 1


def test_a_sweep_fits_the_smallest_entry() -> None:
    """A sweep names as many sessions as fit. The next one names the rest."""
    rig = Rig(entry_bytes_max=4_096)
    for i in range(60):
        rig.replica_rig.by("vpn-2", ops.create, f"{i:064d}", tuple(BINDING), 100)
    rig.replica_rig.clock.pass_ms(2_000)
    rig.duties.tick()
    sweep = rig.submitted[-1]
    assert 0 < len(sweep.fields[0]) < 60 <= ops.SWEEP_MAX
    assert len(pack_op(sweep.op, 2**53, 2**50, sweep.fields)) < 4_096


def test_maintenance_waits_for_readiness_anchor_and_membership() -> None:
    """If one of the three is missing, the leader submits nothing of its own."""
    for spoil in ("ready", "anchor", "joined"):
        rig = Rig()
        rig.replica_rig.by("vpn-2", ops.create, "s", tuple(BINDING), 100)
        rig.replica_rig.clock.pass_ms(2_000)
        rig.raft.is_leader_ready = spoil != "ready"
        rig.replica_rig.cluster_clock.is_live = spoil != "anchor"
        rig.replica_rig.replica.is_joined = spoil != "joined"
        rig.duties.tick()
        assert rig.submitted == []


def test_a_follower_keeps_no_id_of_a_session_that_is_forgotten() -> None:
    """Only the leader proposes sweeps. But every node has an index of the sessions that are due, in case it leads."""
    rig = Rig()
    rig.raft.is_leader_ready = False
    replica = rig.replica_rig
    replica.configure(tombstone_keep_ms=100)
    replica.by("vpn-2", ops.create, "s", tuple(BINDING), 100)
    replica.stamp_ms += 2_000
    replica.by(
        "vpn-2", ops.sweep, [["s", 1]]
    )  # The leader's first sweep ends the session, and the next one forgets it.
    assert replica.replica.machine.sessions.get("s")
    replica.stamp_ms += 4_000
    replica.by("vpn-2", ops.renew_lease)
    replica.by("vpn-2", ops.sweep, [["s", 2]])
    assert not replica.replica.machine.sessions.get("s")
    due = replica.replica.due
    assert (due._filed, due._living._slots, due._ended._slots) == ({}, {}, {})


def test_leases_restart_when_an_unanchored_leader_resumes() -> None:
    """Two of three nodes restart while the owner is cut off. Its full lease runs again before any takeover."""
    world = ready_world(21)
    requests = requests_of(world)
    owner = world.nodes["vpn-1"]
    assert owner.do(requests.create("s", BINDING, None, None, None)).reason is None
    world.run(200)
    world.cut(["vpn-1"])
    for name in ("vpn-2", "vpn-3"):
        world.nodes[name].crash()
    world.run(2_000)
    for name in ("vpn-2", "vpn-3"):
        world.nodes[name].restart()
    taker = world.nodes["vpn-2"]
    assert world.run_until(lambda: taker.cor.why_refused() is None)
    left_ms = taker.cor.replica.machine.nodes["vpn-1"].lease_until_ms - taker.cor.cluster_clock.now_ms()
    assert left_ms > 2_000
