"""Ended sessions: who may revive one and when, how they are forgotten, and that no version ever goes back."""

import pytest

from raftstore.ownership.events import event_as_dict
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.ownership.sweep import DueIndex
from raftstore.protocol import ops
from tests.support.machines import records_of

B1, B2 = ("t1", "udp", "198.51.100.7:51820"), ("t2", "tcp", "203.0.113.9:4500")
LEASE_MS, KEEP_MS = 3_030, 86_400_000
TERMINATED = 4


def revive(driver, node, version, session_id="s", **more):
    return driver.do(node, ops.revive, session_id, B2, 600_000, None, version, **more)


def sweep(driver, session_id="s", node="b"):
    """Sweep an ended session. Returns whether the machine has forgotten it."""
    assert driver.do(node, ops.sweep, [(session_id, driver.version(session_id))])[0] == "OK"
    return session_id not in driver.machine.sessions


def jump_to(driver, now_ms):
    """Advance time, and then let all nodes renew their leases."""
    driver.now_ms = now_ms
    for node in driver.machine.nodes.values():
        driver.do(node.node_id, ops.renew_lease, inc=node.incarnation)


def test_an_ended_session_is_revived_above_its_last_version_and_epoch(driver):
    """It belongs to the requester, and the nonces that it has seen stay used."""
    driver.do("a", ops.create, "s", B1, 600_000, "terminate")
    driver.do("a", ops.reattach, "s", 1, B1, 7)
    driver.do("a", ops.terminate, "s", 2, "POLICY")
    reason, s = revive(driver, "b", 3)
    assert (reason, s.owner, s.epoch, s.state_version, s.nonce) == ("OK", "b", 2, 4, 7)
    assert (s.policy, s.reason, s.created_at_ms) == ("deny", None, driver.now_ms)
    assert s.owned_since == driver.index
    shown = event_as_dict(driver.applied.events[0])
    assert (shown["event"], shown["from_state"], shown["to_state"]) == ("Revived", "TERMINATED", "ATTACHED")
    assert driver.do("b", ops.reattach, "s", 4, B1, 7)[0] == "REPLAY_DETECTED"


def test_only_an_ended_session_can_be_revived_and_only_at_its_version(driver):
    """A caller that does not pass the current version gets the session record back, and changes nothing."""
    assert revive(driver, "a", 1) == ("SESSION_NOT_FOUND", None)
    driver.session("attached")
    assert revive(driver, "a", 1)[0] == "SESSION_EXISTS"
    driver.do("a", ops.terminate, "s", 1, "POLICY")
    assert revive(driver, "a", 1) == ("VERSION_MISMATCH", driver.machine.sessions["s"])
    assert driver.do("a", ops.create, "s", B1, 1)[0] == "SESSION_TERMINATED"
    driver.do("c", ops.drain)
    assert revive(driver, "c", 2)[0] == "NODE_DRAINING"
    assert driver.do("a", ops.revive, "s", B1, 2**40, None, 2)[0] == "LIMIT_EXCEEDED"
    assert revive(driver, "a", 2)[0] == "OK"
    assert revive(driver, "b", 2)[0] == "SESSION_EXISTS"
    driver.do("a", ops.create, "short", B1, 10)
    driver.now_ms += 10
    assert revive(driver, "a", 1, "short")[0] == "SESSION_EXPIRED"


# -- when its last owner is known to be stopped ----------------------------------------------------------------------


def ended_by_operator(driver):
    driver.session("attached")
    driver.do("b", ops.terminate, "s", 1, "POLICY", True)


def ended_while_frozen(driver):
    driver.session("frozen")
    driver.do("b", ops.terminate, "s", 2, "POLICY", True)


def ended_after_a_transfer(driver):
    """Node a has given the session to node b, whose lease counts then."""
    driver.session("transferred")
    driver.do("c", ops.terminate, "s", 3, "POLICY", True)


def ended_after_a_failover(driver):
    driver.session("attached")
    driver.pass_ms(LEASE_MS, alive="bc")
    driver.do("b", ops.failover, "s", 1, B1)
    driver.do("c", ops.terminate, "s", 2, "POLICY", True)


def ended_by_its_ttl(driver):
    """The owner measures the TTL on its own clock, which may be behind."""
    driver.do("a", ops.create, "s", B1, 1_000)
    driver.now_ms += 1_000
    sweep(driver)


def ended_by_a_sweep_of_the_owner(driver):
    """The owner is the leader. It proposes a sweep without having stopped first."""
    driver.do("a", ops.create, "s", B1, 1_000)
    driver.now_ms += 1_000
    sweep(driver, node="a")


def ended_before_the_owner_restarted(driver):
    """A newer process of the owner does not prove that the older one has stopped."""
    ended_by_operator(driver)
    driver.do("a", ops.join, inc=999)


def ended_by_a_newer_process(driver):
    driver.session("attached")
    driver.do("a", ops.join, inc=999)
    driver.do("a", ops.terminate, "s", 1, "POLICY", True, inc=999)


def ended_after_a_newer_process_left(driver):
    """That process has stopped, which proves nothing about the older one."""
    driver.session("attached")
    driver.do("a", ops.join, inc=999)
    driver.do("a", ops.leave, inc=999)
    driver.do("b", ops.terminate, "s", 1, "POLICY", True)


ENDINGS = [
    ended_by_operator,
    ended_while_frozen,
    ended_after_a_transfer,
    ended_after_a_failover,
    ended_by_its_ttl,
    ended_by_a_sweep_of_the_owner,
    ended_before_the_owner_restarted,
    ended_by_a_newer_process,
    ended_after_a_newer_process_left,
]


@pytest.mark.parametrize("end", ENDINGS)
def test_an_id_waits_until_the_lease_of_its_last_owner_has_ended(driver, end):
    """No node may reuse the id before that, and the machine does not forget it, however full the table is."""
    driver.change_map(tombstone_keep_ms=1, sessions_max=1)
    end(driver)
    record = driver.machine.sessions["s"]
    assert record.state == TERMINATED and driver.now_ms < record.fence_until_ms <= driver.now_ms + LEASE_MS
    jump_to(driver, record.fence_until_ms - 1)
    for node in driver.machine.nodes.values():
        reply = revive(driver, node.node_id, record.state_version, inc=node.incarnation)[0]
        assert reply == ("NODE_NOT_LIVE" if node.left else "OWNER_STILL_LIVE")
        assert not sweep(driver, node="c")
    driver.now_ms += 1
    assert revive(driver, "c", record.state_version)[0] == "OK"


@pytest.mark.parametrize("end", ENDINGS)
def test_the_machine_forgets_an_id_as_soon_as_its_last_owner_has_stopped(driver, end):
    """If there are too many tombstones, the lease is all that they have to wait for."""
    driver.change_map(sessions_max=1)
    end(driver)
    jump_to(driver, driver.machine.sessions["s"].fence_until_ms)
    assert sweep(driver, node="c")


def test_there_is_no_wait_for_an_owner_that_ended_the_session_itself_or_has_left(driver):
    """It stopped before it asked."""
    driver.session("terminated")
    assert revive(driver, "b", 2)[0] == "OK"
    driver.do("b", ops.leave)
    driver.do("a", ops.terminate, "s", 3, "POLICY", True)
    assert revive(driver, "a", 4)[0] == "OK"


@pytest.mark.parametrize(("told_ms", "jump_ms"), [(0, KEEP_MS), (KEEP_MS, 0)])
def test_no_resume_of_cluster_time_ends_the_wait(driver, told_ms, jump_ms):
    """After a stop of all nodes, cluster time may jump by hours. A process that lived through it may still act.

    The time that a voter reports to the new leader does not count either, because the voter's clock may be ahead of the
    one by which the owner got its lease.
    """
    driver.change_map(clock_resume_max_ms=KEEP_MS)
    ended_by_operator(driver)
    driver.now_ms += told_ms
    driver.batch(jump=jump_ms)
    driver.machine = restore(FrozenState(driver.machine).chunks())
    jump_to(driver, driver.machine.clock_ms + LEASE_MS - 1)
    assert revive(driver, "b", 2)[0] == "OWNER_STILL_LIVE"
    assert not sweep(driver)
    driver.now_ms += 1
    assert sweep(driver)


# -- forgetting -------------------------------------------------------------------------------------------------------


def test_a_forgotten_id_restarts_above_everything_that_was_forgotten(driver):
    """This also holds if a snapshot was restored in between."""
    driver.session("terminated", "old")
    for version in range(1, 9):
        driver.do("a", ops.renew if version > 1 else ops.create, "s", version - 1 or B1, 600_000)
    driver.do("a", ops.terminate, "s", 8, "POLICY")
    jump_to(driver, driver.now_ms + KEEP_MS - 1)
    assert not sweep(driver) and driver.applied.events == []
    driver.now_ms += 1
    driver.do("b", ops.sweep, [("s", 9), ("old", 2)])
    (event,) = driver.applied.events
    shown = event_as_dict(event)
    assert (shown["event"], shown["detail"]) == ("TombstonesForgotten", "count=2 floor=9")
    driver.machine = restore(FrozenState(driver.machine).chunks())
    for session_id in ("s", "old", "new"):
        _, record = driver.do("b", ops.create, session_id, B1, 600_000)
        assert (record.epoch, record.state_version, record.nonce) == (10, 10, 0)
    assert driver.do("a", ops.terminate, "s", 8, "POLICY", True)[0] == "VERSION_MISMATCH"


def test_too_many_tombstones_are_forgotten_early_and_the_oldest_first(driver):
    """They may fill half of the room that live sessions leave."""
    index = DueIndex(driver.machine)
    driver.change_map(sessions_max=14)
    for number in range(12):
        driver.do("a", ops.create, f"s{number:02}", B1, 600_000)
        index.note(driver.applied.due_earlier)
        if number < 10:
            driver.do("a", ops.terminate, f"s{number:02}", 1, "POLICY")
            index.note(driver.applied.due_earlier)
        jump_to(driver, driver.now_ms + 500)
    for _ in range(5):
        driver.do("b", ops.sweep, index.due(driver.now_ms, 1))
    assert list(records_of(driver.machine)) == [f"s{number:02}" for number in range(4, 12)]
    assert index.due(driver.now_ms, 9) == []


def test_the_index_offers_a_tombstone_until_it_is_forgotten_and_no_other(driver):
    """This includes one that was revived in the meantime, and ended again."""
    driver.change_map(tombstone_keep_ms=5_000)
    index = DueIndex(driver.machine)
    for op in ((ops.create, "s", B1, 600_000), (ops.terminate, "s", 1, "X")):
        driver.do("a", *op)
        index.note(driver.applied.due_earlier)
    driver.pass_ms(2_000, alive="a")
    for op in ((ops.revive, "s", B1, 600_000, None, 2), (ops.terminate, "s", 3, "X")):
        driver.do("a", *op)
        index.note(driver.applied.due_earlier)
    driver.pass_ms(4_500, alive="a")
    assert index.due(driver.now_ms, 9) == []
    driver.pass_ms(1_000, alive="a")
    assert index.due(driver.now_ms, 9) == [("s", 4)]
    driver.pass_ms(1_500, alive="a")
    assert index.due(driver.now_ms, 9) == [("s", 4)]
    assert sweep(driver, node="a")
    driver.pass_ms(1_500, alive="a")
    assert index.due(driver.now_ms, 9) == []


def test_a_new_index_offers_an_old_tombstone_immediately(driver):
    """A node builds a new index after loading a snapshot."""
    driver.change_map(tombstone_keep_ms=1_000)
    driver.do("a", ops.create, "s", B1, 600_000)
    driver.do("a", ops.terminate, "s", 1, "X")
    driver.pass_ms(2_000, alive="a")
    assert DueIndex(driver.machine).due(driver.now_ms, 9) == [("s", 2)]


def test_the_index_finds_a_revived_session_that_is_due_later_than_its_tombstone(driver):
    driver.change_map(tombstone_keep_ms=1_000)
    index = DueIndex(driver.machine)
    assert index.due(driver.now_ms, 9) == []  # Its first call goes through all sessions, and later ones do not.
    for op in ((ops.create, "s", B1, 600_000), (ops.terminate, "s", 1, "X"), (ops.revive, "s", B1, 2_000, None, 2)):
        driver.do("a", *op)
        index.note(driver.applied.due_earlier)
    driver.pass_ms(2_500, alive="a")
    assert index.due(driver.now_ms, 9) == [("s", 3)]
