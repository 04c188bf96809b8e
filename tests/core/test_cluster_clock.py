"""Cluster time at one node: it is never ahead of real time, and jumps only after a full cluster stop."""

import pytest

from raftstore.core.lease import ClusterClock
from raftstore.protocol import ops
from tests.support.node_parts import FakeClock, ReplicaRig
from tests.support.virtual_cluster import MS, ready_world

DAY_MS = 86_400_000


def test_time_advances_from_the_anchor_by_local_monotonic_time() -> None:
    """Cluster time is in whole milliseconds, rounded down. The wall clock does not matter."""
    clock = FakeClock()
    cluster = ClusterClock(clock)
    assert cluster.now_ms() == 0
    cluster.anchor(5_000)
    clock.pass_ms(1.9)
    clock.wall += DAY_MS
    assert cluster.now_ms() == 5_001


@pytest.mark.parametrize(
    ("last_wall_ms", "passed_ms", "jump_ms", "notice"),
    [
        (1_700_000_000_000, 0, 0, None),
        (1_700_000_000_000, 60_000, 60_000, None),
        (1_700_000_000_000, DAY_MS, DAY_MS, None),
        (1_700_000_000_000, DAY_MS + 1, DAY_MS, "clock_resume_max_ms=86400000"),
        (1_700_000_000_000, -1, 0, "before the last log entry"),
        (0, 60_000, 0, None),
    ],
)
def test_the_jump_after_a_stop(last_wall_ms: int, passed_ms: int, jump_ms: int, notice: str | None) -> None:
    """Cluster time jumps by the elapsed wall time, up to the limit, and never backward."""
    clock = FakeClock()
    clock.wall = 1_700_000_000_000 + passed_ms
    jump, message = ClusterClock(clock).resume_jump_ms(last_wall_ms, DAY_MS)
    assert jump == jump_ms
    assert message is None if notice is None else message is not None and notice in message


def test_a_follower_takes_its_anchor_from_every_entry_and_a_leader_keeps_its_own() -> None:
    """An entry's timestamp is stale by the commit latency, so a leader would fall further behind with each one."""
    rig = ReplicaRig()
    rig.stamp_ms = 2_000
    rig.by("vpn-2", ops.renew_lease)
    assert rig.cluster_clock.now_ms() == 2_000
    rig.raft.is_leader_ready = True
    rig.clock.pass_ms(30)
    rig.stamp_ms = 2_010
    rig.by("vpn-2", ops.renew_lease)
    assert rig.cluster_clock.now_ms() == 2_030
    rig.raft.is_leader_ready = False
    rig.by("vpn-2", ops.renew_lease)
    assert rig.cluster_clock.now_ms() == 2_010


def test_a_leader_without_an_anchor_takes_it_from_its_resume_entry() -> None:
    """From then on its cluster time is that of the entry, including the jump."""
    rig = ReplicaRig()
    rig.cluster_clock.is_live = False
    rig.raft.is_leader_ready = True
    rig.clock.wall += 500
    rig.entry(jump=400)
    assert rig.cluster_clock.is_live
    assert rig.cluster_clock.now_ms() == rig.replica.machine.clock_ms == 1_400


def test_the_resume_of_another_leader_makes_no_other_node_live() -> None:
    """A follower may see that entry much later, so only an operation of its own validates its anchor."""
    rig = ReplicaRig()
    rig.cluster_clock.is_live = False
    rig.entry(jump=0)
    rig.by("vpn-2", ops.renew_lease)
    assert not rig.cluster_clock.is_live


@pytest.mark.parametrize("seed", range(4))
def test_no_node_counts_from_before_an_entry_was_made(seed: int) -> None:
    """A node that is ahead of its leader would end the leases of others too early if it became the next leader.

    One node is cut off for a while, so that it receives many entries immediately, long after the one before them.
    """
    world = ready_world(seed)
    leader = world.nodes[str(world.leader)].cor
    followers = [node for node in world.nodes.values() if node.cor is not leader]

    def is_ahead() -> bool:
        return any(node.cor.cluster_clock.now_ms() > leader.cluster_clock.now_ms() + 1 for node in followers)

    world.cut([followers[0].node_id])
    assert not world.run_until(is_ahead, 2_000)
    world.heal()
    assert not world.run_until(is_ahead, 4_000)


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("is_leader", [False, True], ids=["follower", "leader"])
def test_a_dead_node_is_gone_as_soon_as_its_lease_has_ended(is_leader: bool, seed: int) -> None:
    """The node dies right after a renewal. If it led, the others apply that renewal only after their election.

    Its clients wait for every millisecond after the end of the lease. So the election time must count, and the leader
    must not wait for its next round of housekeeping. All of this is virtual time.
    """
    world = ready_world(seed)
    dead = next(node for node in world.nodes.values() if (node.node_id == world.leader) == is_leader)
    others = [node for node in world.nodes.values() if node is not dead]
    before_ns = dead.cor.owned.lease_until_ns
    assert world.run_until(lambda: dead.cor.owned.lease_until_ns > before_ns)
    died_ns = world.now
    dead.crash()
    assert world.run_until(lambda: all((dead.node_id, True) in node.seen_log for node in others))
    assert 3_000 * MS < world.now - died_ns < 3_050 * MS  # The lease lasts 3,030 ms for the others.
