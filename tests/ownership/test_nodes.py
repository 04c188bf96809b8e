"""Nodes: incarnations, leases, fences, and how cluster time continues after a stop of the whole cluster."""

import pytest

from raftstore.ownership import nodes
from raftstore.protocol import ops

B1 = ("t1", "udp", "198.51.100.7:51820")
LEASE_MS = 3_030  # 3000 ms and one percent of drift


def test_no_node_acts_before_it_joins(new_driver):
    """An op of a node that never joined is NODE_NOT_LIVE."""
    driver = new_driver("a")
    assert driver.do("b", ops.create, "s", B1, 1_000)[0] == "NODE_NOT_LIVE"
    assert driver.do("b", ops.renew_lease)[0] == "NODE_NOT_LIVE"
    assert list(driver.machine.nodes) == ["a"]


def test_a_lease_lapses_after_ttl_and_drift_to_the_millisecond(driver):
    """The machine waits for lease_ttl * (1 + max_clock_drift), and not a millisecond longer."""
    driver.session("attached")
    driver.now_ms += LEASE_MS - 1
    assert driver.do("b", ops.renew_lease)[0] == "OK"
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"
    driver.now_ms += 1
    assert driver.do("a", ops.detach, "s", 1, "LATE")[0] == "NODE_NOT_LIVE"
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OK"


def test_a_lapsed_node_may_renew_and_finds_what_was_taken_gone(driver):
    """A late renewal gives a fresh lease. Sessions that another node took over in the meantime stay there."""
    driver.session("attached", "kept")
    driver.session("attached", "taken")
    driver.pass_ms(4_000, alive="b")
    assert driver.do("b", ops.failover, "taken", 1, B1)[0] == "OK"
    assert driver.do("a", ops.renew_lease)[0] == "OK"
    assert driver.do("a", ops.reattach, "taken", 1, B1)[0] == "OWNERSHIP_CONFLICT"
    assert driver.do("a", ops.reattach, "kept", 1, B1)[0] == "OK"


def test_a_newer_incarnation_fences_ops_of_the_older(driver):
    """Once a restarted node has joined, the machine refuses everything from its older process, even a renewal."""
    driver.session("attached")
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    for build, *args in ((ops.renew_lease,), (ops.reattach, "s", 1, B1), (ops.join,), (ops.leave,)):
        assert driver.do("a", build, *args)[0] == "NODE_FENCED"
        assert driver.do("a", build, *args, deadline=1)[0] == "NODE_FENCED"
    assert driver.machine.nodes["a"].incarnation == 111


def test_a_restarted_owner_binds_nothing_before_the_older_lease_has_lapsed(driver):
    """The older process may still be alive, so no process may bind its sessions until its lease ends."""
    driver.session("attached")
    driver.now_ms += 1_000
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    own_ops = (
        (ops.reattach, "s", 1, B1),
        (ops.detach, "s", 1, "X"),
        (ops.renew, "s", 1, 5_000),
        (ops.freeze, "s", 1, "DRAIN", "b"),
        (ops.terminate, "s", 1, "X"),
    )
    driver.now_ms = 1_000 + LEASE_MS - 1
    assert driver.do("b", ops.renew_lease)[0] == "OK"
    for op in own_ops:
        assert driver.do("a", *op, inc=111)[0] == "OWNER_STILL_LIVE"
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"
    driver.now_ms += 1
    assert driver.do("a", *own_ops[0], inc=111)[1].owner_inc == 111


def test_a_restarted_owner_creates_and_serves_new_sessions_immediately(driver):
    """The fence concerns the older process's sessions only."""
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    assert driver.do("a", ops.create, "new", B1, 60_000, inc=111)[0] == "OK"
    assert driver.do("a", ops.reattach, "new", 1, B1, inc=111)[0] == "OK"


def test_failover_waits_for_older_incarnations_too(driver):
    """The lease of an older incarnation protects its sessions even after the newer one left."""
    driver.session("attached")
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    assert driver.do("a", ops.leave, inc=111)[0] == "OK"
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"
    driver.pass_ms(LEASE_MS, alive="b")
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OK"


def test_a_third_incarnation_inherits_the_fence_of_the_first(driver):
    """The first process may act until its own lease has lapsed, whatever the second one did."""
    driver.session("attached")
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    assert driver.do("a", ops.leave, inc=111)[0] == "OK"
    assert driver.do("a", ops.join, inc=112)[0] == "OK"
    assert driver.machine.nodes["a"].fence_until_ms == 1_000 + LEASE_MS
    assert driver.do("a", ops.reattach, "s", 1, B1, inc=112)[0] == "OWNER_STILL_LIVE"


def test_a_process_that_left_is_out_immediately_and_permanently(driver):
    """Other nodes can take its sessions over immediately. The same process can neither act nor join again."""
    driver.session("attached")
    assert driver.do("a", ops.leave)[0] == "OK"
    for build, *args in ((ops.reattach, "s", 1, B1), (ops.renew_lease,), (ops.join,)):
        assert driver.do("a", build, *args)[0] == "NODE_NOT_LIVE"
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OK"
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    assert driver.machine.nodes["a"].fence_until_ms <= driver.machine.clock_ms


def test_a_second_join_of_the_same_incarnation_changes_nothing_but_the_lease(driver):
    """A repeated join does not fence the node against itself, and a draining node keeps draining."""
    driver.session("attached")
    assert driver.do("a", ops.drain)[0] == "OK"
    driver.now_ms += 500
    assert driver.do("a", ops.join)[0] == "OK"
    node = driver.machine.nodes["a"]
    assert (node.incarnation, node.former, node.fence_until_ms, node.draining) == (101, (), 0, True)
    assert node.lease_until_ms == driver.now_ms + LEASE_MS
    assert driver.do("a", ops.reattach, "s", 1, B1)[0] == "OK"


@pytest.mark.parametrize(("level", "answer"), [(2, "MALFORMED"), (3, "OK")])
def test_from_level_3_on_a_node_can_undo_its_drain_and_nothing_else_changes(driver, level, answer):
    driver.change_map(level=level)
    before = driver.machine.nodes["b"]
    assert driver.do("b", ops.drain)[0] == "OK"
    assert driver.do("b", ops.undrain)[0] == answer
    assert driver.machine.nodes["b"] == before._replace(draining=answer != "OK")
    assert driver.do("b", ops.create, "s", B1, 1_000)[0] == ("OK" if answer == "OK" else "NODE_DRAINING")


def test_a_previous_process_cannot_undo_the_drain_of_the_current_one(driver):
    driver.change_map(level=3)
    former = driver.machine.nodes["b"].incarnation
    assert driver.do("b", ops.join, inc=222)[0] == driver.do("b", ops.drain, inc=222)[0] == "OK"
    assert driver.do("b", ops.undrain, inc=former)[0] == "NODE_FENCED"
    assert driver.machine.nodes["b"].draining


def test_a_new_incarnation_no_longer_drains(driver):
    """Only the process that asked for the drain is draining."""
    assert driver.do("b", ops.drain)[0] == "OK"
    assert driver.do("b", ops.join, inc=222)[0] == "OK"
    assert driver.do("b", ops.create, "s", B1, 1_000, inc=222)[0] == "OK"


def test_previous_incarnations_are_bounded(driver):
    """The machine remembers a bounded number of older incarnations. One fence covers them all."""
    for inc in range(1_000, 1_000 + 2 * nodes.FORMER_INCARNATIONS_MAX):
        assert driver.do("a", ops.join, inc=inc)[0] == "OK"
    node = driver.machine.nodes["a"]
    assert len(node.former) == nodes.FORMER_INCARNATIONS_MAX
    assert node.fence_until_ms == driver.now_ms + LEASE_MS


def test_nodes_are_bounded(new_driver):
    """A join beyond the bound is refused and leaves no trace in the state."""
    driver = new_driver("")
    for number in range(nodes.NODES_MAX):
        assert driver.do(f"n{number}", ops.join, inc=1)[0] == "OK"
    assert driver.do("one-more", ops.join, inc=1)[0] == "LIMIT_EXCEEDED"
    assert "one-more" not in driver.machine.nodes


def test_cluster_time_never_goes_back(driver):
    """If a leader stamps an entry with an earlier time than the last one, the machine keeps the later time."""
    driver.now_ms = 50
    assert driver.batch().now_ms == 1_000
    assert driver.machine.clock_ms == 1_000


def test_a_clock_resume_jumps_and_rearms_every_running_lease(driver):
    """After a full cluster stop, TTLs include the downtime. Leases that were running before it restart."""
    driver.session("attached")
    driver.do("c", ops.leave)
    driver.now_ms += 100
    applied = driver.batch(jump=50_000)
    assert applied.resumed
    assert applied.now_ms == driver.machine.clock_ms == 51_100
    until = {node_id: driver.machine.nodes[node_id].lease_until_ms for node_id in "abc"}
    assert until == {"a": 51_100 + LEASE_MS, "b": 51_100 + LEASE_MS, "c": 1_000}
    driver.now_ms = 51_100
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"


def test_a_clock_resume_rearms_fences_of_older_incarnations_too(driver):
    """After the stop the remainder of an older process's lease is unknown too, so its fence restarts."""
    driver.session("attached")
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    driver.batch(jump=50_000)
    assert driver.machine.nodes["a"].fence_until_ms == 51_000 + LEASE_MS


def test_a_resume_without_a_jump_rearms_leases_as_well(driver):
    """A leader that cannot tell how long the stop was gives every node a full lease."""
    driver.now_ms += LEASE_MS - 30
    applied = driver.batch(jump=0)
    assert driver.machine.nodes["a"].lease_until_ms == applied.now_ms + LEASE_MS


def test_what_had_lapsed_before_the_jump_stays_lapsed(driver):
    """A resume revives no lease that had ended before the stop."""
    driver.pass_ms(4_000, alive="b")
    driver.batch(jump=10)
    assert driver.machine.nodes["a"].lease_until_ms == 1_000 + LEASE_MS


def test_the_timestamp_of_a_resume_expires_no_lease(driver):
    """The leader does not know how much time passed, so leases are judged by the time before this entry."""
    driver.now_ms += 100_000
    driver.batch(jump=0)
    assert driver.machine.nodes["a"].lease_until_ms == driver.now_ms + LEASE_MS


def test_the_jump_is_bounded(driver):
    """The clock jumps by at most `clock_resume_max_ms`."""
    driver.change_map(clock_resume_max_ms=7)
    assert driver.batch(jump=50).now_ms == 1_007


def test_two_resumes_do_not_count_the_same_stop_twice(driver):
    """Where wall time is known, the clock jumps by no more than has passed since the last entry."""
    driver.batch(wall_ms=1_000_000)
    assert driver.batch(jump=60_000, wall_ms=1_060_000).now_ms == 61_000
    assert driver.batch(jump=60_500, wall_ms=1_060_500).now_ms == 61_500


def test_a_negative_jump_fails_the_whole_batch(driver):
    """Cluster time cannot go back, so the whole batch is malformed."""
    applied = driver.raw(b"\x95\x01\xcd\x03\xe8\x00\xff\x90")
    assert (applied.resumed, driver.machine.clock_ms) == (False, 1_000)
    assert len(applied.events) == 1
