"""The short lease in virtual time. The schedules of the simulator show that each of its rules is needed."""

import pytest

from raftstore.config.tables import GATEWAY_TIMING, SHORT_LEASE_TIMING
from raftstore.errors import ConfigError
from raftstore.members import SHORT_LEASE
from raftstore.ownership.events import event_as_dict
from raftstore.ownership.records import is_lost
from tests.support.virtual_cluster import MS, asked, make_config, ready_world

SHORT_MS = SHORT_LEASE_TIMING["short_lease_ms"]
LOGGED_MS = SHORT_LEASE_TIMING["lease_ttl_ms"]
RESERVE_MS = 380  # four fifths of the short lease, less the drift and a round trip


def settled_world(seed, timing=SHORT_LEASE_TIMING, **options):
    world = ready_world(seed, config=make_config(timing=dict(timing), **options), drift_ppm=200)
    world.run(2_000 + world.rng.uniform(0, 1_500))
    return world


def least_left_ms(world, nodes, for_ms):
    """Advance time, and return the least remaining lease time that any node had."""
    least = []
    world.run_until(lambda: least.append(min(node.cor.lease.remaining_ms() for node in nodes)), for_ms)
    return min(least)


def one_and_others(world, *, is_leader):
    one = next(node for node in world.nodes.values() if (node.node_id == world.leader) == is_leader)
    return one, [node for node in world.nodes.values() if node is not one]


def ms_until_gone(world, dead, witness):
    begun = world.now
    assert world.run_until(lambda: dead.node_id in witness.cor.replica.gone)
    return (world.now - begun) / MS


def early_ends(world):
    events = map(event_as_dict, world.history.values())
    return [(event["op"], event["detail"]) for event in events if event["event"] == "LeaseEndedEarly"]


def change(world, settings):
    wanted = world.nodes[world.leader].cor.journal.map.with_settings(settings)
    return asked(world, world.leader, wanted)


def test_an_idle_cluster_writes_one_entry_in_a_quarter_of_the_logged_lease():
    world = settled_world(1)
    journal = world.nodes[world.leader].cor.journal
    before = journal.last_index
    assert RESERVE_MS < least_left_ms(world, world.nodes.values(), 2 * LOGGED_MS) < SHORT_MS
    assert journal.last_index - before == pytest.approx(8, abs=1)


@pytest.mark.parametrize("seed", range(3))
def test_all_disks_may_stall_for_four_seconds(seed):
    world = settled_world(seed)
    for node in world.nodes.values():
        node.disk.stalled_until = world.now + 4_000 * MS
    assert least_left_ms(world, world.nodes.values(), 7_000) > 0
    assert early_ends(world) == []


def test_promises_never_reach_beyond_the_logged_lease():
    world = settled_world(1)
    for node in world.nodes.values():
        node.disk.stalled_until = world.now + 2 * LOGGED_MS * MS
    world.run(LOGGED_MS)
    assert not any(node.cor.lease.is_held for node in world.nodes.values())


@pytest.mark.parametrize("is_leader", [False, True])
@pytest.mark.parametrize("seed", range(5))
def test_a_node_without_power_is_gone_after_the_short_lease_and_costs_no_survivor_its_own(seed, is_leader):
    world = settled_world(seed)
    dead, survivors = one_and_others(world, is_leader=is_leader)
    fences = [node.cor.owned.fences for node in survivors]
    world.cut([dead.node_id], notice_ms=60_000)
    assert ms_until_gone(world, dead, survivors[0]) < SHORT_MS + 30
    assert not dead.cor.lease.is_held
    assert least_left_ms(world, survivors, 2_000) > RESERVE_MS
    assert [node.cor.owned.fences for node in survivors] == fences
    assert early_ends(world) == [("end_lease", dead.node_id)]


def test_a_witness_promises_and_withdraws():
    world = settled_world(1)
    witness, (dead, survivor) = one_and_others(world, is_leader=False)
    now = survivor.cor.journal.map
    assert asked(world, world.leader, now.with_member(now.member(witness.node_id)._replace(role="witness"))) is None
    world.run(LOGGED_MS + 1_000)
    assert not witness.cor.lease.is_held
    if dead.node_id == world.leader:
        dead, survivor = survivor, dead
    dead.crash()
    assert ms_until_gone(world, dead, survivor) < SHORT_MS + 30
    assert least_left_ms(world, [survivor], 2_000) > RESERVE_MS


def test_a_node_whose_lease_was_ended_early_gets_a_new_one():
    world = settled_world(1)
    paused, others = one_and_others(world, is_leader=False)
    paused.pause(1_000)
    world.run(1_000)
    assert early_ends(world) == [("end_lease", paused.node_id)]
    assert world.run_until(lambda: paused.cor.lease.is_held and not others[0].cor.replica.gone, 300)


def test_a_pause_of_all_nodes_ends_no_logged_lease():
    """Each voter first reads the lease heartbeats that were queued for it."""
    world = settled_world(1)
    for node in world.nodes.values():
        node.pause(800)
    world.run(850)
    assert least_left_ms(world, world.nodes.values(), 2_000) > 0
    assert early_ends(world) == []


def test_a_node_that_withholds_its_lease_is_gone_after_the_short_one():
    world = settled_world(1)
    resigned, others = one_and_others(world, is_leader=False)
    resigned.cor.lease.withhold("it has given up")
    assert ms_until_gone(world, resigned, others[0]) < SHORT_MS + 30


@pytest.mark.parametrize("is_leader", [False, True])
def test_a_quick_restart_waits_for_the_short_lease_of_the_previous_process_only(is_leader):
    world = settled_world(1)
    node, others = one_and_others(world, is_leader=is_leader)
    node.crash()
    node.restart()
    assert world.run_until(lambda: node.cor.lease.is_held, 2 * SHORT_MS)
    machine = node.cor.replica.machine
    assert machine.nodes[node.node_id].fence_until_ms <= machine.clock_ms
    assert least_left_ms(world, others, 1_000) > RESERVE_MS


def after_a_full_restart():
    """Return a world in which all nodes have crashed, the node that is still down, and the two that serve again."""
    world = settled_world(1)
    late, others = one_and_others(world, is_leader=False)
    for node in world.nodes.values():
        node.crash()
    world.run(2 * LOGGED_MS)
    for node in others:
        node.restart()
    assert world.run_until(lambda: all(node.cor.lease.is_held for node in others))
    return world, late, others


def test_after_a_full_restart_a_missing_node_keeps_its_logged_lease():
    world, late, others = after_a_full_restart()
    assert LOGGED_MS - SHORT_MS < ms_until_gone(world, late, others[0]) < LOGGED_MS + SHORT_MS
    assert early_ends(world) == []


def test_after_a_full_restart_a_node_does_not_wait_for_an_early_end_before_it_joins():
    world, late, _ = after_a_full_restart()
    late.restart()
    assert world.run_until(lambda: late.cor.lease.is_held, SHORT_MS)


def test_after_a_full_restart_the_lease_of_a_new_process_can_end_early():
    world, late, _ = after_a_full_restart()
    late.restart()
    assert world.run_until(lambda: late.cor.lease.is_held)
    late.crash()
    world.run(2 * SHORT_MS)
    assert early_ends(world) == [("end_lease", late.node_id)]


def test_a_voter_that_has_restarted_soon_promises_again():
    world = settled_world(1)
    restarted, others = one_and_others(world, is_leader=False)
    restarted.crash()
    restarted.restart()
    world.run(400)
    dead, leader = sorted(others, key=lambda node: node.node_id == world.leader)
    dead.crash()
    assert least_left_ms(world, [leader], 2_000) > 0


def test_the_short_lease_is_switched_on_and_off_while_all_nodes_keep_their_leases():
    world = settled_world(1, GATEWAY_TIMING)
    nodes = world.nodes.values()
    assert change(world, {SHORT_LEASE: SHORT_MS, "timing.lease_ttl_ms": LOGGED_MS}) is None
    assert least_left_ms(world, nodes, 2_000) > 0
    assert all(node.cor.lease.remaining_ms() < SHORT_MS for node in nodes)
    assert change(world, {SHORT_LEASE: 0}) is None
    assert least_left_ms(world, nodes, 3_000) > 0
    assert all(node.cor.lease.remaining_ms() > LOGGED_MS // 2 for node in nodes)


def test_after_a_change_of_the_short_lease_a_dead_node_keeps_its_logged_one():
    world = settled_world(1)
    dead, others = one_and_others(world, is_leader=False)
    assert change(world, {SHORT_LEASE: SHORT_MS + 100}) is None
    dead.crash()
    world.run(LOGGED_MS // 2)
    machine = others[0].cor.replica.machine
    assert not is_lost(machine.nodes[dead.node_id], machine.clock_ms)
    assert ms_until_gone(world, dead, others[0]) < LOGGED_MS
    assert not any(event_as_dict(event)["event"] == "Refused" for event in world.history.values())


def test_the_short_lease_comes_from_the_map_and_not_from_the_file():
    world = settled_world(1, {"lease_ttl_ms": LOGGED_MS})
    node, _ = one_and_others(world, is_leader=False)
    node.config = make_config(timing=dict(SHORT_LEASE_TIMING))
    node.crash()
    node.restart()
    world.wait_ready()
    assert node.cor.config.timing.short_lease_ms == 0
    assert node.cor.lease.remaining_ms() > SHORT_MS


def test_a_short_lease_that_the_network_cannot_sustain_is_refused():
    world = settled_world(1, {"lease_ttl_ms": LOGGED_MS})
    world.latency_ms = 20
    world.run(LOGGED_MS)
    assert "healthy nodes would lose their leases" in change(world, {SHORT_LEASE: 100})


@pytest.mark.parametrize("short_lease_ms", [99, LOGGED_MS // 2 + 1])
def test_a_short_lease_must_fit_the_logged_one(short_lease_ms):
    with pytest.raises(ConfigError, match=r"short_lease_ms.*between 100 and half of lease_ttl_ms"):
        make_config(timing={"lease_ttl_ms": LOGGED_MS, "short_lease_ms": short_lease_ms})


@pytest.mark.parametrize("sender", ["own", "for another process", "of another cluster"])
def test_a_promise_counts_only_for_this_process_and_from_this_cluster(sender):
    """The timestamp in a foreign promise is from another clock. Here it is an hour ahead of the holder's."""
    holder, voters = one_and_others(settled_world(1), is_leader=False)
    core = holder.cor
    before_ns = core.short_lease.heartbeats.until_ns()
    promise = {
        "type": "pulse_response",
        "incarnation": core.incarnation + (sender == "for another process"),
        "sent_ns": core.clock.now_ns() + 3_600_000 * MS,
        "lease": 1,
        "is_promised": 1,
    }
    for voter in voters:
        if sender == "of another cluster":
            core.raft.peers[voter.node_id].cluster_id = "another"
        core.short_lease.receive(voter.node_id, promise)
    assert (core.short_lease.heartbeats.until_ns() > before_ns) == (sender == "own")
