"""Short leases in virtual time: they are renewed often and cheaply, and outlast the loss of a leader."""

import pytest

from raftstore.config import GATEWAY_TIMING
from raftstore.core.renewals import RESERVE_MS, are_frequent, renewal_interval_ms
from tests.support.virtual_cluster import MS, make_config, ready_world

LEASE_MS = GATEWAY_TIMING["lease_ttl_ms"]


def fast_world(seed):
    world = ready_world(seed, config=make_config(timing=dict(GATEWAY_TIMING)), drift_ppm=200)
    world.run(1_000)
    return world


def least_left_ms(world, nodes, for_ms):
    """Advance time, and return the least remaining lease time that any node had."""
    least = []
    world.run_until(lambda: least.append(min(node.cor.lease.remaining_ms() for node in nodes)), for_ms)
    return min(least)


@pytest.mark.parametrize(("lease_ms", "interval_ms"), [(3_000, 1_000), (1_500, 500), (1_200, 400), (240, 80)])
def test_usual_and_tiny_leases_are_renewed_after_a_third(lease_ms, interval_ms):
    assert (renewal_interval_ms(lease_ms), are_frequent(lease_ms)) == (interval_ms, False)


@pytest.mark.parametrize("seed", range(3))
def test_an_idle_cluster_keeps_its_reserve_with_one_entry_for_each_round(seed):
    world = fast_world(seed)
    journal = world.nodes[world.leader].cor.journal
    before = journal.last_index
    assert least_left_ms(world, world.nodes.values(), 3_000) > RESERVE_MS - 30
    assert journal.last_index - before == pytest.approx(3_000 / renewal_interval_ms(LEASE_MS), abs=1)


def test_the_renewals_of_live_nodes_do_not_wait_long_for_a_dead_node():
    world = fast_world(1)
    dead, *living = sorted(world.nodes.values(), key=lambda node: node.node_id == world.leader)
    dead.crash()
    assert least_left_ms(world, living, 3_000) > RESERVE_MS - 40


@pytest.mark.parametrize("seed", range(20))
def test_a_leader_without_power_costs_no_survivor_its_lease(seed):
    world = fast_world(seed)
    world.run(world.rng.uniform(0, 100))
    survivors = [node for node in world.nodes.values() if node.node_id != world.leader]
    world.cut([world.leader], notice_ms=60_000)
    assert least_left_ms(world, survivors, 2_000) > 0


@pytest.mark.parametrize("seed", range(5))
def test_all_disks_may_stall_for_700_ms(seed):
    world = fast_world(seed)
    world.run(world.rng.uniform(0, 100))
    for node in world.nodes.values():
        node.disk.stalled_until = world.now + 700 * MS
    assert least_left_ms(world, world.nodes.values(), 2_000) > 0


@pytest.mark.parametrize("is_leader", [False, True])
def test_one_disk_that_stalls_for_seconds_costs_the_others_no_lease(is_leader):
    world = fast_world(1)
    stalled = next(node for node in world.nodes.values() if (node.node_id == world.leader) == is_leader)
    stalled.disk.stalled_until = world.now + 4_000 * MS
    assert least_left_ms(world, [node for node in world.nodes.values() if node is not stalled], 5_000) > 0


@pytest.mark.parametrize("seed", range(5))
def test_survivors_whose_timeouts_expire_together_do_not_split_their_votes(seed):
    """A second election would outlast their leases."""
    world = fast_world(seed)
    world.latency_ms = 10
    world.run(300)
    survivors = [node for node in world.nodes.values() if node.node_id != world.leader]
    term = survivors[0].cor.raft.term
    world.cut([world.leader], notice_ms=60_000)
    for node in survivors:
        node.cor.raft._election_deadline_ns = node.now_ns() + GATEWAY_TIMING["election_timeout_max_ms"] * MS
    assert least_left_ms(world, survivors, 2_000) > 0
    assert survivors[0].cor.raft.term == term + 1
