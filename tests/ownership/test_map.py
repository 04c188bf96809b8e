"""Cluster maps in the machine: who may hold a lease, what a removed node keeps, and what the settings change."""

import random

import msgpack
import pytest

from raftstore.config import ClusterConfig
from raftstore.members import LEARNER, WITNESS, Member
from raftstore.ownership.events import EVENT_CODES
from raftstore.ownership.machine import HANDLERS, STAMP_LEAP_MAX_MS, StateMachine
from raftstore.ownership.records import DEFAULTS
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.protocol import ops
from raftstore.types import Reason
from tests.support.machines import check_state, encode_map, outcome, state_digest

B1 = ("t1", "udp", "198.51.100.7:51820")
LEASE_MS = 3_030  # 3000 ms and one percent of drift
A, B, C = (Member(node_id, "h:1", store_id=7) for node_id in "abc")


# --- who may hold a lease --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("members", "answer"),
    [
        ([A, B, C], "OK"),
        ([A, B, Member("c", "h:1")], "OK"),
        ([A, B, Member("c", "h:1", LEARNER)], "OK"),
        ([A, B, Member("c", "h:1", WITNESS, store_id=7)], "NODE_NOT_LIVE"),
        ([A, B], "NODE_NOT_LIVE"),
    ],
    ids=["voter", "without a seat", "learner", "witness", "removed"],
)
def test_only_members_that_may_own_sessions_get_a_lease(new_driver, members, answer):
    """That holds for a first join, for a join after a restart, and for a renewal. A seat does not matter."""
    driver = new_driver("")
    driver.change_map(members)
    assert driver.do("c", ops.join)[0] == answer
    assert ("c" in driver.machine.nodes) == (answer == "OK")

    driver = new_driver()
    driver.change_map(members)
    driver.now_ms += 1_000
    before = driver.machine.nodes["c"]
    for op, inc in ((ops.renew_lease, 303), (ops.join, 303), (ops.join, 304)):
        assert driver.do("c", op, inc=inc)[0] == answer
    assert (driver.machine.nodes["c"] == before) == (answer != "OK")


def test_a_node_that_is_added_again_may_join_again(driver):
    """The lease of its previous process still counts."""
    driver.session("attached")
    driver.change_map("bc")
    assert driver.do("a", ops.join, inc=111)[0] == "NODE_NOT_LIVE"
    driver.change_map("abc")
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    assert driver.do("a", ops.reattach, "s", 1, B1, inc=111)[0] == "OWNER_STILL_LIVE"


# --- a removed owner -------------------------------------------------------------------------------------------------


def test_a_removed_owner_keeps_its_sessions_until_its_lease_has_ended(driver):
    """It may not know of its removal, so it may still act. No node may take over its sessions before then."""
    driver.session("attached")
    driver.change_map("bc")
    driver.now_ms += LEASE_MS - 1
    assert driver.do("b", ops.renew_lease)[0] == "OK"
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"
    assert driver.do("a", ops.reattach, "s", 1, B1)[0] == "OK"
    assert driver.do("b", ops.failover, "s", 2, B1)[0] == "OWNER_STILL_LIVE"
    driver.now_ms += 1
    assert driver.do("a", ops.reattach, "s", 2, B1)[0] == "NODE_NOT_LIVE"
    assert driver.do("b", ops.failover, "s", 2, B1)[1].owner == "b"


def test_a_removed_owner_is_protected_by_the_lease_of_its_older_process_too(driver):
    """Its newer process has left. The older one may still act."""
    driver.session("attached")
    assert driver.do("a", ops.join, inc=111)[0] == "OK"
    assert driver.do("a", ops.leave, inc=111)[0] == "OK"
    driver.change_map("bc")
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OWNER_STILL_LIVE"
    driver.pass_ms(LEASE_MS, alive="b")
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OK"


def test_a_removed_node_is_forgotten_when_nothing_depends_on_it(driver):
    """Its record stays while it owns a session, or one of its processes may still act. Then a new map removes it."""
    driver.session("attached")
    driver.session("terminated", "ended")
    driver.change_map("bc")
    driver.change_map("bc")
    assert "a" in driver.machine.nodes, "its lease runs, and it owns a session"
    driver.pass_ms(LEASE_MS, alive="b")
    driver.change_map("bc")
    assert "a" in driver.machine.nodes, "it owns a session"
    assert driver.do("b", ops.failover, "s", 1, B1)[0] == "OK"
    driver.change_map("bc")
    assert list(driver.machine.nodes) == ["b", "c"], "c is a member, although its lease has ended"
    assert driver.do("b", ops.create, "ended", B1, 9_000)[0] == "SESSION_TERMINATED"
    assert driver.do("a", ops.renew_lease)[0] == "NODE_NOT_LIVE"


@pytest.mark.parametrize("leaves", [False, True])
def test_a_removed_node_without_sessions_is_remembered_while_a_lease_runs(driver, leaves):
    """If its record were gone, the node could be added again, and a new process would not wait for the older one."""
    if leaves:
        assert driver.do("c", ops.join, inc=333)[0] == "OK"
        assert driver.do("c", ops.leave, inc=333)[0] == "OK"
    driver.change_map("ab")
    driver.now_ms += LEASE_MS - 1
    driver.change_map("ab")
    assert "c" in driver.machine.nodes
    driver.now_ms += 1
    driver.change_map("ab")
    assert "c" not in driver.machine.nodes


# --- settings --------------------------------------------------------------------------------------------------------


def test_the_machine_takes_its_parameters_from_the_settings_of_cluster_conf():
    """If a name differed between the two places, the default would silently apply."""
    nodes = [{"id": "a", "peer": "h:1"}]
    config = {
        "cluster": "c",
        "node": nodes,
        "partition_policy": "terminate",
        "timing": {"lease_ttl_ms": 4_000, "max_clock_drift_ppm": 5, "clock_resume_max_ms": 6, "short_lease_ms": 300},
        "sessions": {
            "reattach_window_ms": 7,
            "freeze_timeout_ms": 8,
            "sessions_max": 9,
            "ttl_max_ms": 11,
            "ttl_default_ms": 10,
            "tombstone_keep_ms": 12,
        },
    }
    machine = StateMachine()
    machine.apply(1, 1, encode_map(1, [A], ClusterConfig.from_dict(config).settings()))
    assert machine.params == {
        "client_addresses": "record",
        "clock_resume_max_ms": 6,
        "freeze_timeout_ms": 8,
        "lease_ttl_ms": 4_000,
        "max_clock_drift_ppm": 5,
        "partition_policy": "terminate",
        "reattach_window_ms": 7,
        "sessions_max": 9,
        "short_lease_ms": 300,
        "tombstone_keep_ms": 12,
        "ttl_max_ms": 11,
    }


def test_a_missing_or_invalid_setting_gets_its_default(driver):
    """The machine must handle whatever the log contains. The other settings of the same map still apply."""
    for name, value in (("nope", 1), ("lease_ttl_ms", 0), ("lease_ttl_ms", "3"), ("partition_policy", "guess")):
        driver.change_map(**{"sessions_max": 5, name: value})
        assert driver.machine.params == {**DEFAULTS, "sessions_max": 5}


def test_a_new_lease_length_applies_from_the_next_renewal(driver):
    """A running lease keeps its expiry. Its holder still relies on it, so a renewal must not shorten it either."""
    before = driver.machine.nodes["a"].lease_until_ms
    assert driver.change_map(lease_ttl_ms=100).node_changed
    assert driver.machine.nodes["a"].lease_until_ms == before
    assert driver.do("a", ops.renew_lease)[0] == "OK"
    assert driver.machine.nodes["a"].lease_until_ms == before
    driver.change_map(lease_ttl_ms=60_000, max_clock_drift_ppm=1)
    assert driver.machine.nodes["a"].lease_until_ms == before
    assert driver.do("a", ops.renew_lease)[0] == "OK"
    assert driver.machine.nodes["a"].lease_until_ms == driver.now_ms + 60_001  # rounded up


# --- the audit trail, time and snapshots -----------------------------------------------------------------------------


def test_the_audit_trail_says_what_a_map_has_changed_and_who_asked(driver):
    """The event also has the wall time of the entry."""
    events = [
        *driver.change_map([A, B, C], lease_ttl_ms=3_000).events,
        *driver.change_map([A, B], lease_ttl_ms=4_000).events,
        *driver.raw(encode_map(3, [A, B], {"lease_ttl_ms": 4_000}, wall_ms=77)).events,
    ]
    changed = EVENT_CODES["MapChanged"]
    assert [event[3:5] for event in events] == [(0, changed), (0, changed), (77, changed)]
    assert [event[-2:] for event in events] == [
        ("cluster c1 begins with a, b, c", "an operator"),
        ("map 2: c is removed, lease_ttl_ms=4000", "an operator"),
        ("map 3: nothing changed", "an operator"),
    ]


def test_a_map_moves_cluster_time_forward_but_never_back(driver):
    """A map entry has the time of its leader, like every other entry."""
    driver.now_ms = 5_000
    assert driver.change_map().now_ms == driver.machine.clock_ms == 5_000
    driver.now_ms = 4_000
    assert driver.change_map().now_ms == driver.machine.clock_ms == 5_000


def test_the_time_before_a_map_does_not_count_for_a_later_stop(driver):
    """The stop of all nodes began after the map entry, so cluster time moves by the wall time since that entry only."""
    driver.batch(wall_ms=1_000_000)
    driver.raw(encode_map(1, [A, B, C], {}, wall_ms=1_060_000))
    assert driver.batch(jump=70_000, wall_ms=1_070_000).now_ms == 11_000


def test_a_map_with_an_impossible_time_counts_but_its_time_does_not(driver):
    """Raft counts votes by this map as soon as it is in the log. If the machine ignored it, a snapshot would bring the
    map before it back."""
    data = encode_map(1, [A, B], {}, stamp_ms=driver.machine.clock_ms + STAMP_LEAP_MAX_MS + 1)
    assert driver.raw(data).now_ms == 1_000
    assert driver.machine.cluster_map.node_ids == ("a", "b")


def test_a_snapshot_carries_the_map_and_what_follows_from_it(driver):
    """A restored machine has the same members and parameters, and refuses the same nodes."""
    driver.change_map([A, Member("b", "h:2", WITNESS, 3, 2**64 - 1)], sessions_max=7, partition_policy="terminate")
    twin = restore(list(FrozenState(driver.machine).chunks()))
    assert twin.cluster_map == driver.machine.cluster_map
    assert twin.params == driver.machine.params
    for node in "abc":
        driver.do(node, ops.renew_lease)
        assert outcome(twin.apply(driver.index, 1, driver.entries[-1][1])) == outcome(driver.applied)
    assert state_digest(twin) == state_digest(driver.machine)


# --- damage ----------------------------------------------------------------------------------------------------------


def test_a_damaged_map_entry_is_a_malformed_entry_or_another_map(driver):
    """Damages the entry in many ways. The machine never raises, and its snapshot can always be restored."""
    rng, malformed = random.Random(1), 0
    valid = encode_map(9, [A, B, C], DEFAULTS, stamp_ms=2_000, wall_ms=3_000)
    for _ in range(3_000):
        data = bytearray(valid)
        for _ in range(rng.choice((1, 1, 3))):
            data[rng.randrange(2, len(data))] = rng.randrange(256)
        before = driver.machine.cluster_map
        if rng.random() < 0.5:
            del data[rng.randrange(len(data)) :]
        driver.index += 1
        (event,) = driver.machine.apply(driver.index, 1, bytes(data)).events
        if event[4] == EVENT_CODES["MalformedBatch"]:
            malformed += 1
            assert driver.machine.cluster_map is before
    assert check_state(driver.machine) == []
    assert state_digest(restore(FrozenState(driver.machine).chunks())) == state_digest(driver.machine)
    assert 1_000 < malformed < 3_000


@pytest.mark.parametrize("changes", [{"wall_ms": 2**53}, {"stamp_ms": 2**53}, {"stamp_ms": 2**64 - 1}])
def test_a_map_with_a_time_beyond_all_bounds_is_malformed(driver, changes):
    """A snapshot could not hold such a time."""
    (event,) = driver.raw(encode_map(1, [A], {}, **changes)).events
    assert event[4] == EVENT_CODES["MalformedBatch"]
    assert driver.machine.cluster_map is None


# --- the protocol level ----------------------------------------------------------------------------------------------


def test_an_operation_of_a_higher_level_waits_for_it(new_driver, monkeypatch):
    """Until then replicas of the new release treat it exactly like replicas that do not know it."""
    new = ops.Operation(0, "rest", level=2)

    def entries(driver):
        node = driver.machine.nodes["a"]
        driver.seq += 1
        group = ("a", node.incarnation, 0, [msgpack.packb([99, driver.seq, 2**50])])
        return driver.batch(group).groups[0][2][0][1][0], driver.machine.head

    old_release = entries(new_driver())
    assert old_release[0] == Reason.MALFORMED
    monkeypatch.setitem(ops.BY_NUMBER, 99, new)
    monkeypatch.setitem(HANDLERS, 99, lambda step, node, op: (None, None))
    driver = new_driver()
    assert entries(driver) == old_release
    driver.raw(encode_map(1, [A, B, C], {}, level=2))
    assert entries(driver)[0] is None
