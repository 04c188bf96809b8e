"""Operation ids and deadlines: the machine applies an operation at most once, and a refused one never."""

from raftstore.ownership import StateMachine, records
from raftstore.protocol import ops
from raftstore.types import Reason
from tests.support.machines import pack, state_digest

B1 = ("t1", "udp", "198.51.100.7:51820")
B2 = ("t2", "udp", "198.51.100.8:51820")
FAR_MS = 2**50


def create(seq, name="s", deadline=FAR_MS):
    return pack(ops.create, seq, deadline, name, B1, 600_000)


def test_a_repeated_op_returns_its_first_result_without_effect_or_event(driver):
    """A retry gets the first answer, with the session as it was then, even if the session has changed since."""
    first = driver.batch(("a", 101, 0, [create(50)])).groups[0][2]
    driver.do("a", ops.reattach, "s", 1, B2)
    state = state_digest(driver.machine)
    again = driver.batch(("a", 101, 0, [create(50), create(50)]))
    assert again.groups[0][2] == first * 2
    assert (again.events, again.events_packed, again.changed) == ([], b"", [])
    assert state_digest(driver.machine) != state  # It covers the log index, which has grown.
    assert driver.machine.sessions["s"].state_version == 2


def test_a_repeated_refusal_is_the_first_refusal(driver):
    """A refused operation stays refused, even if the machine would grant it now."""
    op = pack(ops.reattach, 50, FAR_MS, "s", 1, B2)
    assert driver.batch(("a", 101, 0, [op])).groups[0][2] == [(50, (Reason.SESSION_NOT_FOUND, None))]
    driver.session("attached")
    assert driver.batch(("a", 101, 0, [op])).groups[0][2] == [(50, (Reason.SESSION_NOT_FOUND, None))]
    assert driver.machine.sessions["s"].state_version == 1


def test_op_numbers_of_nodes_do_not_mix(driver):
    """Two nodes may use the same sequence number for different operations."""
    applied = driver.batch(("a", 101, 0, [create(50, "x")]), ("b", 202, 0, [create(50, "y")]))
    assert [record.owner for record in applied.changed] == ["a", "b"]


def test_an_op_below_low_seq_is_refused_without_effect(driver):
    """A node's `low_seq` closes all numbers below it, whether the machine has seen them or not."""
    driver.batch(("a", 101, 60, [create(60, "x")]))
    applied = driver.batch(("a", 101, 0, [create(59, "y")]))
    assert applied.groups[0][2] == [(59, (Reason.REQUEST_EXPIRED, None))]
    assert "y" not in driver.machine.sessions


def test_low_seq_forgets_results_and_never_goes_back(driver):
    """The machine drops results below `low_seq`. A lower `low_seq` comes from an old message and reopens nothing."""
    driver.batch(("a", 101, 0, [create(50, "x"), create(51, "y")]))
    assert driver.machine.result_of("a", 101, 50)[0] is None
    driver.batch(("a", 101, 51, []))
    assert driver.machine.result_of("a", 101, 50) is None
    assert driver.machine.result_of("a", 101, 51)[0] is None
    driver.batch(("a", 101, 3, []))
    assert driver.machine.remembered["a"].low_seq == 51
    assert driver.batch(("a", 101, 3, [create(50, "x")])).groups[0][2][0][1][0] == Reason.REQUEST_EXPIRED


def test_a_huge_jump_of_low_seq_costs_no_more_than_the_stored_results(driver):
    """The machine iterates over the results that it remembers, not over every skipped number."""
    driver.batch(("a", 101, ops.SEQ_MAX, []))
    assert driver.machine.remembered["a"].results == {}
    assert driver.machine.remembered["a"].low_seq == ops.SEQ_MAX


def test_low_seq_of_an_older_incarnation_is_ignored(driver):
    """Only the current incarnation of a node can close its own numbers."""
    driver.do("a", ops.join, inc=111)
    low = driver.machine.remembered["a"].low_seq
    driver.batch(("a", 101, 5_000, []))
    assert driver.machine.remembered["a"].low_seq == low


def test_a_new_incarnation_restarts_its_numbering(driver):
    """A new incarnation may use numbers that an older one has used."""
    driver.batch(("a", 101, 0, [create(50, "x")]))
    driver.batch(("a", 111, 0, [pack(ops.join, 1, FAR_MS), create(50, "y")]))
    assert "y" in driver.machine.sessions
    assert driver.machine.result_of("a", 101, 50) is None


def test_an_op_first_seen_after_its_deadline_is_refused(driver):
    """An operation is in time up to the millisecond of its deadline. One that came too late stays refused."""
    driver.now_ms = 2_000
    applied = driver.batch(("a", 101, 0, [create(50, "on-time", 2_000), create(51, "late", 1_999)]))
    assert [reason for _, (reason, _) in applied.groups[0][2]] == [None, Reason.REQUEST_EXPIRED]
    assert driver.batch(("a", 101, 0, [create(51, "late", FAR_MS)])).groups[0][2][0][1][0] == Reason.REQUEST_EXPIRED
    assert "late" not in driver.machine.sessions


def test_a_late_join_is_refused(new_driver):
    """A join that arrives after its deadline does not replace the running incarnation."""
    driver = new_driver("a")
    assert driver.do("a", ops.join, inc=111, deadline=999)[0] == "REQUEST_EXPIRED"
    assert driver.machine.nodes["a"].incarnation == 101


def test_a_result_within_the_deadline_is_repeated_after_it(driver):
    """The deadline matters only when the machine sees the operation for the first time."""
    driver.batch(("a", 101, 0, [create(50, "x", 1_500)]))
    driver.now_ms = 2_000
    assert driver.batch(("a", 101, 0, [create(50, "x", 1_500)])).groups[0][2][0][1][0] is None


def test_a_retried_leave_is_answered_with_its_first_result(driver):
    """A process that left and missed the answer may ask again."""
    assert driver.batch(("a", 101, 0, [pack(ops.leave, 50, FAR_MS)])).groups[0][2] == [(50, (None, None))]
    assert driver.batch(("a", 101, 0, [pack(ops.leave, 50, FAR_MS)])).groups[0][2] == [(50, (None, None))]


def test_remembered_results_are_bounded_and_what_is_dropped_stays_closed(driver, monkeypatch):
    """Beyond the bound the machine drops the older half of the results and refuses those operations from then on."""
    monkeypatch.setattr(records, "REMEMBERED_OPS_MAX", 8)
    for seq in range(50, 59):
        driver.batch(("a", 101, 0, [create(seq, f"s{seq}")]))
    driver.batch(("a", 101, 0, [create(59, "s59")]))
    kept = driver.machine.remembered["a"]
    assert len(kept.results) <= 8
    assert kept.low_seq > 50
    assert driver.batch(("a", 101, 0, [create(50, "again")])).groups[0][2][0][1][0] == Reason.REQUEST_EXPIRED
    assert "again" not in driver.machine.sessions


def test_the_index_must_grow():
    """Applying an entry twice is a bug of the caller, so the machine raises."""
    machine = StateMachine()
    machine.apply(5, 1, b"")
    for index in (5, 4):
        try:
            machine.apply(index, 1, b"")
        except ValueError as problem:
            assert "entry 5 was applied" in str(problem)
        else:
            raise AssertionError("accepted")
