"""The sweep ends or changes sessions that are overdue.

Tests each of its rules, and the index that finds due sessions.
"""

import gc

import pytest

from raftstore.ownership import sweep as sweeping
from raftstore.ownership.sweep import DueIndex
from raftstore.protocol import ops

B1 = ("t1", "udp", "198.51.100.7:51820")
RECOVERING, TERMINATED = 2, 4


def swept(driver, actor="b", session_id="s"):
    """Sweep one session and return its record."""
    assert driver.do(actor, ops.sweep, [(session_id, driver.version(session_id))])[0] == "OK"
    return driver.machine.sessions[session_id]


def test_a_session_whose_ttl_passed_is_terminated(driver):
    """The sweep terminates it from the exact millisecond at which the TTL expires, and not before."""
    driver.do("a", ops.create, "s", B1, 3_000)
    driver.now_ms += 2_999
    assert swept(driver, "a").state_version == 1
    assert driver.applied.events == []
    driver.now_ms += 1
    driver.do("b", ops.renew_lease)
    record = swept(driver)
    assert (record.state, record.reason, record.state_version, record.binding) == (TERMINATED, "TTL_EXPIRED", 2, None)


def test_a_session_whose_reattach_window_passed_is_terminated(driver):
    """A session may stay RECOVERING only as long as its reattach window."""
    driver.session("recovering")
    driver.pass_ms(119_999, alive="ab")
    assert swept(driver).state == RECOVERING
    driver.now_ms += 1
    assert (swept(driver).state, swept(driver).reason) == (TERMINATED, "REATTACH_WINDOW")


def test_a_stalled_freeze_thaws_at_the_old_owner(driver):
    """If a frozen session is not transferred in time, its owner keeps it, without a binding."""
    driver.session("frozen")
    driver.pass_ms(9_999, alive="ab")
    assert swept(driver).state_version == 2
    driver.now_ms += 1
    record = swept(driver)
    assert (record.state, record.owner, record.epoch, record.reason) == (RECOVERING, "a", 1, "FREEZE_TIMEOUT")
    assert record.reattach_by_ms == driver.now_ms + 120_000


def test_a_transfer_that_is_not_resumed_recovers_at_the_new_owner(driver):
    """The session does not go back to the old owner. The new one finds it RECOVERING."""
    driver.session("transferred")
    driver.pass_ms(10_000, alive="ab")
    record = swept(driver)
    assert (record.state, record.owner, record.epoch, record.reason) == (RECOVERING, "b", 2, "RESUME_TIMEOUT")
    assert driver.do("b", ops.reattach, "s", 4, B1)[0] == "OK"


def test_bindings_of_a_restarted_owner_are_released_once_the_older_process_is_dead(driver):
    """A binding ends with its process. The session does not change until that process can no longer act."""
    driver.session("attached")
    driver.do("a", ops.join, inc=111)
    assert swept(driver).state_version == 1
    driver.pass_ms(3_030, alive="b")
    driver.do("a", ops.renew_lease, inc=111)
    record = swept(driver)
    assert (record.state, record.owner, record.reason) == (RECOVERING, "a", "OWNER_RESTARTED")
    assert driver.do("a", ops.reattach, "s", 2, B1, inc=111)[0] == "OK"
    assert swept(driver).state_version == 3


def test_a_renewal_by_a_restarted_owner_does_not_hide_the_dead_binding(driver):
    """The new process may extend the TTL, but the binding still belongs to the dead process and must be released."""
    driver.session("attached")
    driver.do("a", ops.join, inc=111)
    driver.pass_ms(3_030, alive="b")
    driver.do("a", ops.renew_lease, inc=111)
    assert driver.do("a", ops.renew, "s", 1, 60_000, inc=111)[0] == "OK"
    assert swept(driver).reason == "OWNER_RESTARTED"


@pytest.mark.parametrize("state", ["attached", "recovering", "frozen", "transferred"])
@pytest.mark.parametrize("policy", ["deny", "terminate"])
def test_sessions_of_a_lost_owner_wait_or_end_by_their_policy(driver, policy, state):
    """With "deny" they wait for a reattach or failover. With "terminate" they end in any state."""
    driver.change_map(partition_policy=policy, freeze_timeout_ms=60_000)
    driver.session(state)
    version = driver.version()
    owner, other = ("b", "a") if state == "transferred" else ("a", "b")
    assert swept(driver, other).state_version == version
    driver.pass_ms(4_000, alive=other)
    record = swept(driver, other)
    if policy == "deny":
        assert record.state_version == version
    else:
        assert (record.state, record.reason, record.owner) == (TERMINATED, "OWNER_LOST", owner)


def test_the_policy_of_a_session_is_fixed_at_its_creation(driver):
    """A policy given at creation takes precedence over the cluster's default, even if that changes later."""
    driver.do("a", ops.create, "ends", B1, 600_000, "terminate")
    driver.do("a", ops.create, "waits", B1, 600_000, "deny")
    driver.change_map(partition_policy="terminate")
    driver.pass_ms(4_000, alive="b")
    assert swept(driver, session_id="ends").state == TERMINATED
    assert swept(driver, session_id="waits").state_version == 1


def test_an_older_incarnations_lease_keeps_a_lost_owners_sessions(driver):
    """The policy "terminate" takes effect only when no process of the owner can still act."""
    driver.do("a", ops.create, "s", B1, 600_000, "terminate")
    driver.do("a", ops.join, inc=111)
    driver.do("a", ops.leave, inc=111)
    assert swept(driver).state_version == 1
    driver.pass_ms(3_030, alive="b")
    assert swept(driver).reason == "OWNER_LOST"


def test_a_stale_candidate_is_skipped_silently(driver):
    """A sweep that names a session in an old version changes nothing and gives no event."""
    driver.do("a", ops.create, "s", B1, 3_000)
    driver.do("a", ops.renew, "s", 1, 3_000)
    driver.pass_ms(3_000, alive="b")
    assert driver.do("b", ops.sweep, [("s", 1), ("absent", 1)])[0] == "OK"
    assert (driver.applied.events, driver.applied.changed) == ([], [])


def test_a_sweep_of_several_has_one_event_each(driver):
    """Every change is explained on its own."""
    for name in ("x", "y", "z"):
        driver.do("a", ops.create, name, B1, 3_000)
    driver.pass_ms(3_000, alive="b")
    driver.do("b", ops.sweep, [("x", 1), ("y", 1), ("x", 1), ("z", 1)])
    assert [event[5] for event in driver.applied.events] == ["x", "y", "z"]


def test_a_sweep_is_bounded(driver):
    """A sweep that names too many sessions is malformed."""
    assert driver.do("a", ops.sweep, [("s", 1)] * ops.SWEEP_MAX)[0] == "OK"
    assert driver.do("a", ops.sweep, [("s", 1)] * (ops.SWEEP_MAX + 1))[0] == "MALFORMED"


# -- the index --------------------------------------------------------------------------------------------------------


def find(index, now_ms, limit=1_000):
    return sorted(index.due(now_ms, limit))


def test_the_index_finds_each_due_session_and_no_other(driver):
    """Finds sessions whose TTL, reattach window or freeze timeout has passed, and names their current version."""
    index = DueIndex(driver.machine)
    driver.do("a", ops.create, "short", B1, 3_000)
    index.note(driver.applied.due_earlier)
    for name, state in (("window", "recovering"), ("stalled", "frozen"), ("long", "attached")):
        driver.session(state, name)
        index.note([driver.machine.sessions[name]])
    assert find(index, driver.now_ms) == []
    driver.pass_ms(3_500, alive="ab")
    assert find(index, driver.now_ms) == [("short", 1)]
    driver.pass_ms(8_000, alive="ab")
    assert find(index, driver.now_ms) == [("short", 1), ("stalled", 2)]
    driver.pass_ms(120_000, alive="ab")
    assert find(index, driver.now_ms) == [("short", 1), ("stalled", 2), ("window", 1)]


def test_a_candidate_is_offered_again_until_the_machine_changed_it(driver):
    """A sweep can get lost with its leader, so the index offers the session again after a while."""
    index = DueIndex(driver.machine)
    driver.do("a", ops.create, "s", B1, 3_000)
    index.note(driver.applied.due_earlier)
    driver.pass_ms(4_000, alive="ab")
    assert find(index, driver.now_ms) == [("s", 1)]
    assert find(index, driver.now_ms) == []
    driver.pass_ms(1_500, alive="ab")
    assert find(index, driver.now_ms) == [("s", 1)]
    swept(driver)
    index.note(driver.applied.due_earlier)
    driver.pass_ms(5_000, alive="ab")
    assert find(index, driver.now_ms) == []


def test_an_extended_session_is_found_at_its_new_time(driver):
    """The index learns of an earlier due time immediately, and of a later one when the old time comes."""
    index = DueIndex(driver.machine)
    driver.do("a", ops.create, "s", B1, 3_000)
    index.note(driver.applied.due_earlier)
    driver.do("a", ops.renew, "s", 1, 9_000)
    index.note(driver.applied.due_earlier)
    driver.pass_ms(5_000, alive="ab")
    assert find(index, driver.now_ms) == []
    driver.do("a", ops.renew, "s", 2, 1_000)
    index.note(driver.applied.due_earlier)
    driver.pass_ms(1_500, alive="ab")
    assert find(index, driver.now_ms) == [("s", 3)]


def test_the_index_finds_sessions_of_restarted_and_lost_owners(driver):
    """When a node restarts or leaves, the index goes through all sessions once, a bounded number at a time."""
    index = DueIndex(driver.machine)
    driver.do("a", ops.create, "bound", B1, 600_000)
    driver.do("c", ops.create, "ends", B1, 600_000, "terminate")
    index.note(driver.machine.sessions.values())
    assert find(index, driver.now_ms) == []
    driver.do("a", ops.join, inc=111)
    driver.do("c", ops.leave)
    assert find(index, driver.now_ms) == [("ends", 1)]
    driver.pass_ms(3_030, alive="b")
    assert ("bound", 1) in find(index, driver.now_ms)


def test_the_index_examines_a_bounded_number_per_call(driver, monkeypatch):
    """However much is due, each call stays short, and later calls return the rest."""
    monkeypatch.setattr(sweeping, "VISITS_MAX", 4)
    for number in range(10):
        driver.do("a", ops.create, f"s{number}", B1, 2_000)
    driver.pass_ms(2_500, alive="b")
    index = DueIndex(driver.machine)  # A new index has to find all sessions on its own, as after a restart.
    found: list[tuple[str, int]] = []
    for _ in range(12):
        some = index.due(driver.now_ms, 3)
        assert len(some) <= 3
        found += some
    assert sorted(set(found)) == [(f"s{number}", 1) for number in range(10)]


def test_the_index_is_notified_only_of_sessions_that_may_be_due_earlier_or_have_ended(driver):
    """Most changes of a session make it due no earlier, so they cost the index nothing."""
    steps = (
        (ops.create, (B1, 9_000), True),
        (ops.reattach, (1, B1), False),
        (ops.renew, (2, 9_000), False),
        (ops.renew, (3, 8_000), True),
        (ops.detach, (4, "X"), True),
        (ops.reattach, (5, B1), False),
        (ops.freeze, (6, "MIGRATION", "b"), True),
        (ops.thaw, (7,), True),
        (ops.terminate, (8, "X"), True),
    )
    for op, arguments, expected in steps:
        assert driver.do("a", op, "s", *arguments)[0] == "OK"
        assert driver.applied.due_earlier == (driver.applied.changed if expected else []), op


def test_sessions_that_predate_the_index_are_added_a_few_at_a_time(driver, monkeypatch):
    """The index eventually finds all sessions of a restored machine, without scanning them all in one call."""
    monkeypatch.setattr(sweeping, "VISITS_MAX", 2)
    for name in "vwxyz":
        driver.do("a", ops.create, name, B1, 1_000)
    index = DueIndex(driver.machine)
    filed = []
    for _ in range(3):
        assert index.due(driver.now_ms, 100) == []
        filed.append(len(index._filed))
    monkeypatch.undo()
    assert filed == [2, 4, 5]
    driver.pass_ms(1_500, alive="abc")
    assert sorted(name for name, _ in find(index, driver.now_ms)) == list("vwxyz")


def test_a_session_that_ends_before_it_is_indexed_is_offered_once(driver):
    """The index learns of the end first, and finds the session among the older ones afterwards."""
    driver.change_map(tombstone_keep_ms=1_000)
    driver.do("a", ops.create, "s", B1, 3_000)
    index = DueIndex(driver.machine)
    driver.do("a", ops.terminate, "s", 1, "POLICY", False)
    index.note(driver.applied.due_earlier)
    assert find(index, driver.now_ms) == []
    driver.pass_ms(1_000 + 3 * sweeping.SLOT_MS, alive="ab")
    assert index.due(driver.now_ms, 10) == [("s", 2)]


def test_ids_that_wait_to_be_examined_are_not_tracked_by_the_garbage_collector(driver, monkeypatch):
    """A restarted follower keeps a list of all ids, which would make each full pass slow."""
    monkeypatch.setattr(sweeping, "VISITS_MAX", 1)
    for name in "xyz":
        driver.do("a", ops.create, name, B1, 1_000)
    index = DueIndex(driver.machine)
    index.due(driver.now_ms, 100)
    gc.collect()
    assert len(index._filed) == 1
    [ids] = [found for found in gc.get_referents(index._scan) if type(found) is tuple]
    assert not gc.is_tracked(ids)


@pytest.mark.parametrize(("state", "owner"), [("frozen", "a"), ("transferred", "b")])
def test_a_frozen_session_is_not_thawed_while_its_owner_is_lost(driver, state, owner):
    """Its reattach window would end it, while the other sessions of that owner wait for a takeover."""
    driver.session(state)
    index = DueIndex(driver.machine)
    driver.pass_ms(30_000, alive="c")
    assert index.due(driver.now_ms, 10) == []
    driver.pass_ms(1_000, alive=owner)
    assert index.due(driver.now_ms, 10) == [("s", driver.version())]


def test_a_frozen_session_of_a_lost_owner_still_ends_with_its_ttl(driver):
    driver.session("transferred")
    index = DueIndex(driver.machine)
    driver.pass_ms(600_000)
    assert index.due(driver.now_ms, 10) == [("s", driver.version())]
