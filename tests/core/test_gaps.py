"""`owns` never turns false and then true again behind the application's back."""

import pytest

from tests.support.node_parts import MS, REQUESTS, ReplicaRig
from tests.support.virtual_cluster import BINDING, make_config, ready_world, requests_of

EARLY_LIMIT = {"lease_ttl_ms": 9_000, "loop_stall_max_ms": 1_000}  # A stall ends `owns` long before the lease does.


@pytest.mark.parametrize("pause_ms", [1_050, 1_200])
def test_a_stall_that_the_watchdog_misses_is_reported(pause_ms):
    world = ready_world(config=make_config(timing=EARLY_LIMIT))
    node = world.nodes["vpn-1"]
    node.do(requests_of(world).create("s", BINDING, None, None, None))
    node.pause(pause_ms)
    world.run(pause_ms - 1)
    assert not node.owns("s") and node.cor.lease.is_held
    world.run(500)
    assert node.fenced_log == [("s", 1, "LOOP_STALLED")] and not node.owns("s")
    assert node.cor.lease.is_held


def test_a_stall_within_the_limit_costs_nothing():
    world = ready_world()
    node = world.nodes["vpn-1"]
    node.do(requests_of(world).create("s", BINDING, None, None, None))
    node.pause(1_200)
    world.run(2_000)
    assert node.owns("s") and node.fenced_log == []


def test_a_pause_in_the_middle_of_an_extension_is_reported(monkeypatch):
    """Another thread may have seen the old deadline pass before the new one was stored."""
    world = ready_world(config=make_config(timing=EARLY_LIMIT))
    node = world.nodes["vpn-1"]
    node.do(requests_of(world).create("s", BINDING, None, None, None))
    world.run(10)
    clock = node.cor.owned.own_until_ns - 1, node.cor.owned.own_until_ns - 1, node.cor.owned.own_until_ns + 1
    readings = iter(clock)
    monkeypatch.setattr(node, "now_ns", lambda: next(readings, clock[-1]))
    node.cor.lease.tick(has_quorum=False, keeps_up=True)
    assert node.fenced_log == [("s", 1, "LOOP_STALLED")]


def test_a_renewal_that_is_applied_after_the_ttl_is_reported():
    rig = ReplicaRig()
    rig.do(REQUESTS.create("s", BINDING, 1_000, None, None))
    renewal = rig.submit(REQUESTS.renew("s", 1, 9_000, None))
    rig.clock.ns += 1_001 * MS
    assert not rig.owned.owns("s")
    rig.commit(renewal)
    assert renewal.answers[0].reason is None
    assert not rig.owned.owns("s") and rig.news.fenced_log == [("s", 1, "TTL_EXPIRED")]
