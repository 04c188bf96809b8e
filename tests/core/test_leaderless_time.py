"""Time without a leader counts for the cluster clock. Tested on a whole cluster with virtual time."""

from raftstore.types import SessionState
from tests.support.effort import some_of
from tests.support.virtual_cluster import BINDING, ready_world, requests_of


def leaderless_hour(seed: int) -> None:
    """Let an hour pass without a leader. Then the restarted node leads, because its log is longer."""
    world = ready_world(seed)
    witness, down, restarted = sorted(world.nodes.values(), key=lambda n: n.node_id == world.leader)
    assert witness.do(requests_of(world).create("s", BINDING, 60_000, None, None)).reason is None
    world.run(200)
    down.crash()
    world.cut([restarted.node_id], notice_ms=1_000)
    restarted.submit(requests_of(world).create("unheard-of", BINDING, None, None, None))
    world.run(5)
    restarted.crash()
    world.cut_pairs.clear()
    restarted.wall_offset_ms = -86_400_000  # The new leader must not rely on its wall clock.
    world.run(3_600_000)
    restarted.restart()
    world.wait_ready()
    assert world.leader == restarted.node_id
    assert world.run_until(lambda: witness.record("s").state == SessionState.TERMINATED)
    assert witness.record("s").reason == "TTL_EXPIRED"
    assert 3_600_000 < witness.cor.replica.machine.clock_ms < 3_640_000


def test_time_without_a_leader_counts_when_a_node_that_stayed_up_elects_the_next() -> None:
    """Two of three nodes are down for an hour. The new leader learns the time from the one that stayed up."""
    for seed in some_of(range(1, 4)):
        leaderless_hour(seed)
