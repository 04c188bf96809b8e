"""A restored cluster: no node can act until the old owners must have stopped, and then sessions continue."""

import pytest

from raftstore.members import MapEntry, Member, pack_map_entry
from raftstore.ownership.events import EVENT_NAMES, chain_next
from raftstore.ownership.recovery import begin_again
from raftstore.protocol import ops
from tests.ownership.recovery_rig import MEMBERS, WALL_MS, map_with
from tests.support.machines import check_state, encode_map

B1 = ("t1", "udp", "198.51.100.7:51820")


def restored(driver, **settings):
    """Let the driver continue with the restored state of its cluster, under a map with these settings."""
    driver.machine.cluster_map = driver.machine.cluster_map or map_with()
    driver.machine = begin_again(driver.machine, map_with(**settings), wall_ms=WALL_MS)
    assert check_state(driver.machine) == []
    driver.now_ms = driver.machine.clock_ms


def test_no_node_joins_before_every_old_lease_has_expired(driver):
    """Otherwise a session could be created or taken over while a node of the old cluster still acts for it."""
    driver.session("attached")
    restored(driver)
    driver.now_ms += 3_029
    assert [driver.do(node, ops.join, inc=9)[0] for node in "abc"] == ["OWNER_STILL_LIVE"] * 3
    assert driver.do("b", ops.create, "new", B1, 600_000, inc=9)[0] == "NODE_NOT_LIVE"
    driver.now_ms += 1
    assert driver.do("b", ops.join, inc=9)[0] == "OK"


@pytest.mark.parametrize(("before", "after"), [(8_000, 3_000), (3_000, 8_000)])
def test_the_longer_lease_counts(new_driver, before, after):
    """The old nodes hold leases under the old settings. The new cluster may have changed them."""
    driver = new_driver("")
    driver.raw(encode_map(1, MEMBERS, {"lease_ttl_ms": before}, stamp_ms=driver.now_ms))
    driver.do("a", ops.join)
    driver.pass_ms(60_000)
    restored(driver, lease_ttl_ms=after)
    driver.now_ms += 8_079
    assert driver.do("a", ops.join, inc=9)[0] == "OWNER_STILL_LIVE"
    driver.now_ms += 1
    assert driver.do("a", ops.join, inc=9)[0] == "OK"


def test_a_file_from_before_the_first_join_delays_the_new_cluster_too(new_driver):
    """The members may have joined and created sessions after the file was saved."""
    driver = new_driver("")
    restored(driver)
    assert driver.do("a", ops.join, inc=9)[0] == "OWNER_STILL_LIVE"


def test_the_wait_restarts_when_the_cluster_serves(driver):
    """The time between the restore and the first leader was not measured."""
    restored(driver)
    driver.now_ms += 3_000
    driver.batch(jump=0)
    driver.now_ms += 3_029
    assert driver.do("a", ops.join, inc=9)[0] == "OWNER_STILL_LIVE"


@pytest.mark.parametrize("state", ["attached", "recovering", "frozen", "transferred"])
def test_clients_reattach_at_the_owner_for_a_whole_window(driver, state):
    """Whatever was in flight, the owner has the session without a binding. The window opens when nodes can join."""
    driver.session(state)
    owner = driver.machine.sessions["s"].owner
    restored(driver)
    driver.now_ms += 3_030 + 119_999
    driver.do(owner, ops.join, inc=9)
    answer, record = driver.do(owner, ops.reattach, "s", driver.version(), B1, inc=9)
    assert (answer, record.owner, record.reason) == ("OK", owner, None)


def test_the_old_numbers_are_refused(driver):
    """A late request from before the restore names an old version."""
    driver.session("attached")
    restored(driver)
    driver.now_ms += 3_030
    driver.do("a", ops.join, inc=9)
    assert driver.do("a", ops.detach, "s", 1, "NO_DELIVERY", inc=9)[0] == "VERSION_MISMATCH"
    assert driver.do("a", ops.join)[0] == "NODE_FENCED"


def test_the_audit_trail_names_the_restore(driver):
    """The chain continues from the previous head. Only the change that gives the first seat is a restore."""
    restored(driver)
    head, seated = driver.machine.head, driver.machine.cluster_map.with_member(Member("a", "a:1", store_id=7))
    applied = driver.raw(pack_map_entry(MapEntry(driver.now_ms, WALL_MS, "a test", seated)))
    assert [EVENT_NAMES[event[4]] for event in applied.events] == ["Restored"]
    assert applied.head == chain_next(head, driver.machine.index, applied.events_packed)
    assert driver.machine.last_wall_ms == 0  # Otherwise the time until the cluster serves would end sessions.
    more = pack_map_entry(
        MapEntry(driver.now_ms, WALL_MS, "a test", seated.with_member(Member("b", "b:1", store_id=8)))
    )
    assert [EVENT_NAMES[event[4]] for event in driver.raw(more).events] == ["MapChanged"]


@pytest.mark.parametrize(("outage_ms", "counted_ms"), [(-5_000, 0), (4_000, 4_000), (9_000, 9_000), (10**9, 9_000)])
def test_the_outage_before_a_restore_counts_up_to_the_limit(driver, outage_ms, counted_ms):
    driver.change_map(clock_resume_max_ms=9_000)
    previous = driver.machine
    previous.last_wall_ms = WALL_MS - outage_ms
    assert begin_again(previous, map_with(), wall_ms=WALL_MS).clock_ms == previous.clock_ms + counted_ms


@pytest.mark.parametrize("above", [2**52, 2**52 + 1, 2**53])
def test_audit_numbers_never_go_back_although_the_clock_is_behind(driver, above):
    driver.machine.cluster_map = map_with()
    first = begin_again(driver.machine, map_with(), wall_ms=WALL_MS, above=2**52)
    first.event_seq += 100
    assert begin_again(first, map_with(), wall_ms=WALL_MS, above=above).event_seq >= first.event_seq
