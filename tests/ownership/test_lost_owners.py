"""The policy "terminate" ends every session of a lost owner, however late the sweep comes."""

import pytest

from raftstore.ownership import TERMINATED
from raftstore.ownership.recovery import begin_again
from raftstore.ownership.snapshot import FrozenState, restore, state_sum
from raftstore.ownership.sweep import DueIndex, as_swept
from raftstore.protocol import ops
from tests.ownership.conftest import BINDING

LONGER_THAN_A_LEASE_MS = 4_000


def create(driver, session_id="s", policy="terminate", **kwargs):
    assert driver.do("a", ops.create, session_id, BINDING, 600_000, policy, **kwargs)[0] == "OK"


def lose_a(driver, level=4, members="abc"):
    driver.change_map(members, level=level)
    create(driver)
    create(driver, "patient", "deny")
    driver.pass_ms(LONGER_THAN_A_LEASE_MS, alive=members[1:])


def test_a_restore_does_not_bring_the_session_back(driver):
    lose_a(driver)
    ended = as_swept(driver.machine, driver.machine.sessions["s"])
    restored = begin_again(driver.machine, driver.machine.cluster_map, wall_ms=0).sessions
    assert (restored["s"].state, restored["s"].reason) == (TERMINATED, "OWNER_LOST")
    assert restored["s"].state_version > ended.state_version
    assert restored["patient"].state != TERMINATED


def test_no_failover_saves_the_session(driver):
    lose_a(driver)
    assert driver.do("b", ops.failover, "s", 1, BINDING, False)[0] == "SESSION_EXPIRED"
    driver.do("b", ops.failover_in_bulk, [["s", 1], ["patient", 1]], True)
    assert [driver.machine.sessions[one].owner for one in ("s", "patient")] == ["a", "b"]


@pytest.mark.parametrize(("op", "inc"), [(ops.renew_lease, 101), (ops.join, 101), (ops.join, 111)])
def test_an_owner_that_comes_back_has_lost_the_session(driver, op, inc):
    lose_a(driver)
    assert driver.do("a", op, inc=inc)[0] == "OK"
    assert driver.do("a", ops.reattach, "s", 1, BINDING, inc=inc)[0] == "SESSION_EXPIRED"
    assert driver.do("a", ops.reattach, "patient", 1, BINDING, inc=inc)[0] == "OK"
    create(driver, "later", inc=inc)
    assert driver.do("a", ops.renew, "later", 1, 9_000, inc=inc)[0] == "OK"


def test_the_loss_outlasts_a_restart_of_the_owner(driver):
    lose_a(driver)
    driver.do("a", ops.renew_lease)
    driver.do("a", ops.join, inc=111)
    assert driver.do("a", ops.renew, "s", 1, 9_000, inc=111)[0] == "SESSION_EXPIRED"


def test_the_sweep_finds_the_session_after_its_owner_is_back_and_the_id_waits_for_the_lease(driver):
    driver.change_map(level=4)
    create(driver)
    index = DueIndex(driver.machine)
    assert index.due(driver.now_ms, 10) == []
    driver.pass_ms(LONGER_THAN_A_LEASE_MS, alive="bc")
    driver.do("a", ops.renew_lease)
    assert index.due(driver.now_ms, 10) == [("s", 1)]
    driver.do("b", ops.sweep, [["s", 1]])
    assert driver.machine.sessions["s"].reason == "OWNER_LOST"
    assert driver.do("b", ops.revive, "s", BINDING, 9_000, None, 2)[0] == "OWNER_STILL_LIVE"
    driver.pass_ms(LONGER_THAN_A_LEASE_MS, alive="abc")
    assert driver.do("b", ops.revive, "s", BINDING, 9_000, None, 2)[0] == "OK"


def test_a_session_that_arrives_after_the_loss_survives(driver):
    lose_a(driver)
    driver.do("a", ops.renew_lease)
    driver.do("b", ops.create, "moved", BINDING, 600_000, "terminate")
    driver.do("b", ops.freeze, "moved", 1, "MIGRATION", "a")
    driver.do("b", ops.transfer, "moved", 2)
    assert driver.do("a", ops.resume, "moved", 3, BINDING)[0] == "OK"


def test_a_restart_within_the_lease_is_not_a_loss(driver):
    driver.change_map(level=4)
    create(driver)
    driver.do("a", ops.join, inc=111)
    driver.pass_ms(2_000)
    driver.do("a", ops.renew_lease, inc=111)
    driver.pass_ms(2_000)
    assert driver.do("a", ops.reattach, "s", 1, BINDING, inc=111)[0] == "OK"


@pytest.mark.parametrize(("level", "members"), [(3, "abc"), (4, "a")], ids=["level 3", "only member"])
def test_earlier_levels_and_sticky_nodes_keep_their_sessions(driver, level, members):
    lose_a(driver, level, members)
    driver.do("a", ops.renew_lease)
    assert driver.do("a", ops.reattach, "s", 1, BINDING)[0] == "OK"
    assert not any(node.lost_index for node in driver.machine.nodes.values())


@pytest.mark.parametrize("members", ["ab", "bc"], ids=["one of two members", "removed member"])
def test_the_session_stays_ended_when_its_lost_owner_becomes_the_only_member(driver, members):
    lose_a(driver)
    driver.change_map(members, level=4)
    ended = as_swept(driver.machine, driver.machine.sessions["s"])
    assert ended.reason == "OWNER_LOST"
    driver.change_map("a", level=4)
    assert as_swept(driver.machine, driver.machine.sessions["s"]) == ended
    assert driver.do("a", ops.renew_lease)[0] == "OK"
    assert driver.do("a", ops.reattach, "s", 1, BINDING)[0] == "SESSION_EXPIRED"
    assert driver.do("a", ops.reattach, "patient", 1, BINDING)[0] == "OK"
    create(driver, "later")
    assert driver.do("a", ops.renew, "later", 1, 9_000)[0] == "OK"


@pytest.mark.parametrize(("level", "alive"), [(3, "b"), (4, "")], ids=["level 3", "no entry has seen the loss"])
def test_becoming_the_only_member_ends_no_session(driver, level, alive):
    driver.change_map("ab", level=level)
    create(driver)
    driver.now_ms += LONGER_THAN_A_LEASE_MS
    for node in alive:
        driver.do(node, ops.renew_lease)
    driver.change_map("a", level=4)
    driver.do("a", ops.renew_lease)
    assert driver.do("a", ops.reattach, "s", 1, BINDING)[0] == "OK"


def test_a_snapshot_keeps_the_loss(driver):
    lose_a(driver)
    driver.do("a", ops.renew_lease)
    frozen = FrozenState(driver.machine)
    copy = restore(frozen.chunks())
    assert state_sum(copy) == state_sum(driver.machine)
    driver.machine = copy
    assert driver.do("a", ops.reattach, "s", 1, BINDING)[0] == "SESSION_EXPIRED"
