"""What each named timing survives, and changes between them, in virtual time. The holder of the virtual IP leads."""

from itertools import permutations

import pytest

from raftstore.config.timings import BUSY, DEDICATED, DISTANT, TIMINGS
from raftstore.protocol.gateway_names import ADDRESS
from tests.support.virtual_cluster import BINDING, MS, asked, make_config, ready_world, requests_of


def site(seed, timing):
    """Return the world, the holder, the standby and the witness."""
    world = ready_world(seed, config=make_config(timing=dict(timing.keys)), drift_ppm=200)
    holder = world.nodes[world.leader]
    standby, witness = (node for node in world.nodes.values() if node is not holder)
    now = holder.cor.journal.map
    assert asked(world, holder.node_id, now.with_member(now.member(witness.node_id)._replace(role="witness"))) is None
    assert holder.do(requests_of(world).create(ADDRESS, BINDING, None, None, None)).reason is None
    world.run(timing.keys["lease_ttl_ms"] + world.rng.uniform(500, 2_000))  # until leases can end early again
    return world, holder, standby, witness


def change_to(world, timing):
    assert asked(world, world.leader, world.nodes[world.leader].cor.journal.map.with_settings(timing.settings)) is None


def is_cut(world, holder, within_ms):
    return world.run_until(lambda: not holder.owns(ADDRESS), within_ms)


def make_distant(world, far, *, round_trip_ms, loss):
    """Delay the node's links. TCP retransmits a lost packet after a timeout, which doubles with each loss."""
    for node in world.nodes.values():

        def send(peer_id, payload, node=node, send_now=node.send):
            is_far = far.node_id in (node.node_id, peer_id)
            world.latency_ms = round_trip_ms / 2 if is_far else 0
            timeout_ms = round_trip_ms + 200
            while is_far and world.rng.random() < loss:
                world.latency_ms += timeout_ms
                timeout_ms *= 2
            return send_now(peer_id, payload)

        node.send = node.cor.outbox._send = send


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("timing", "pause_ms"), [(DEDICATED, 380), (BUSY, 1_200), (DISTANT, 2_300)])
def test_any_one_process_may_pause(timing, pause_ms, seed):
    world, holder, *others = site(seed, timing)
    for node in (holder, *others):
        node.pause(pause_ms)
        assert not is_cut(world, holder, 3 * pause_ms + world.rng.uniform(0, 500))


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("timing", [BUSY, DISTANT], ids=lambda timing: timing.name)
def test_the_election_does_not_delay_the_takeover_from_a_dead_leader(timing, seed):
    world, holder, standby, _ = site(seed, timing)
    holder.crash()
    within_ms = timing.keys["short_lease_ms"] + 150
    assert world.run_until(lambda: holder.node_id in standby.cor.replica.gone, within_ms)
    assert standby.cor.why_refused() is None


@pytest.mark.parametrize(("timing", "copes"), [(DEDICATED, False), (DISTANT, True)])
def test_a_distant_witness_with_packet_loss_is_enough_for_a_majority(timing, copes):
    world, holder, standby, witness = site(1, timing)
    make_distant(world, witness, round_trip_ms=120, loss=0.01)
    standby.crash()
    term = holder.cor.raft.term
    is_disturbed = world.run_until(lambda: not holder.owns(ADDRESS) or holder.cor.raft.term != term, 180_000)
    assert is_disturbed != copes


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("before", "after"), list(permutations(TIMINGS.values(), 2)), ids=lambda timing: timing.name)
def test_a_change_of_the_timing_costs_no_lease_and_no_election(before, after, seed):
    world, holder, standby, _ = site(seed, before)
    term, fences = holder.cor.raft.term, standby.cor.owned.fences
    change_to(world, after)
    assert not is_cut(world, holder, 12_000)
    assert (holder.cor.raft.term, standby.cor.owned.fences) == (term, fences)

    holder.pause(after.keys["short_lease_ms"] * 0.75)  # The stall limit has changed too.
    assert not is_cut(world, holder, 5_000)
    holder.crash()
    begun = world.now
    assert world.run_until(lambda: holder.node_id in standby.cor.replica.gone)
    assert (world.now - begun) / MS < after.keys["short_lease_ms"] + 150
