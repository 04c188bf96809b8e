"""No timeouts that the cluster accepts can stop it beyond repair."""

import pytest

from tests.support.virtual_cluster import World, asked, make_config, ready_world

SHORT = {"election_timeout_min_ms": 20, "election_timeout_max_ms": 40, "heartbeat_interval_ms": 5}
USUAL = {"election_timeout_min_ms": 300, "election_timeout_max_ms": 600, "heartbeat_interval_ms": 75}
LONG = {
    "election_timeout_min_ms": 3_000,
    "election_timeout_max_ms": 6_000,
    "heartbeat_interval_ms": 500,
    "lease_ttl_ms": 12_000,
}


def with_timing(world, timing):
    now = world.nodes[world.leader].cor.raft.journal.map
    return now.with_settings({f"timing.{name}": value for name, value in timing.items()})


def bring_into_force(world, timing):
    """Keep retrying at the current leader, as `raftstore config set` does."""
    wanted_ms = timing["election_timeout_min_ms"]

    def is_in_force():
        maps = [node.cor.replica.machine.cluster_map for node in world.nodes.values()]
        return all(m and dict(m.settings)["timing.election_timeout_min_ms"] == wanted_ms for m in maps)

    for _ in range(100):
        if world.leader is not None:
            leader = world.nodes[world.leader].cor
            leader.membership.request(with_timing(world, timing), "a test", lambda _: None)
            leader.ask_step()
        if world.run_until(is_in_force, 500):
            return
    pytest.fail(f"{timing} never came into force")


def distant_world(latency_ms):
    world = World(3)
    world.latency_ms = latency_ms
    world.start_all()
    world.wait_ready()
    world.run(1_500)
    return world


def test_timeouts_that_are_too_short_for_the_network_are_refused():
    world = distant_world(15)
    refusal = asked(world, "vpn-1", with_timing(world, SHORT))
    assert "ms to respond to the leader" in refusal
    lowest_ms = int(refusal.rpartition("use at least ")[2])
    assert 150 <= lowest_ms < 300
    advised = SHORT | {"election_timeout_min_ms": lowest_ms, "election_timeout_max_ms": 600}
    assert asked(world, "vpn-1", with_timing(world, advised)) is None


def test_timeouts_that_would_split_the_votes_are_refused():
    world = distant_world(15)
    refusal = asked(world, "vpn-1", with_timing(world, {"election_timeout_max_ms": 301}))
    assert "would campaign at the same time" in refusal


def test_a_slow_cluster_accepts_every_change_that_shortens_no_timeout():
    world = distant_world(50)
    assert asked(world, "vpn-1", with_timing(world, {"heartbeat_interval_ms": 50})) is None


@pytest.mark.parametrize("seed", range(4))
def test_short_timeouts_can_be_reverted_when_the_network_has_become_slow(seed, caplog):
    world = ready_world(seed)
    short = {"election_timeout_min_ms": 50, "election_timeout_max_ms": 100, "heartbeat_interval_ms": 15}
    bring_into_force(world, short)
    world.latency_ms = 60
    world.run(5_000)
    assert "was elected only after several failed elections" in caplog.text
    bring_into_force(world, USUAL)
    world.wait_ready()


def test_longer_timeouts_in_the_files_revive_a_cluster_on_any_network():
    world = ready_world()
    world.latency_ms = 400
    world.run(3_000)
    assert not world.run_until(lambda: world.leader is not None, 10_000)
    for node in world.nodes.values():
        node.crash()
        node.config = make_config(timing=LONG)
        node.restart()
    bring_into_force(world, LONG)
    world.wait_ready()


def test_a_follower_forgets_failed_elections_when_it_has_had_a_leader_for_a_while():
    world = ready_world(config=make_config(timing={"election_timeout_min_ms": 50, "heartbeat_interval_ms": 15}))
    nodes = [node.cor.raft for node in world.nodes.values()]
    world.latency_ms = 400
    assert world.run_until(lambda: all(raft.effective_timeout_ns == 300_000_000 for raft in nodes))
    world.latency_ms = 0
    world.run(15_000)
    assert {raft.effective_timeout_ns for raft in nodes if raft.self_id != world.leader} == {50_000_000}
