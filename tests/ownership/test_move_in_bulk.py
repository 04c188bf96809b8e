"""One operation moves many sessions, each with the same result as an individual freeze and transfer."""

import pytest

from raftstore.ownership.events import FIELDS
from raftstore.protocol import ops

STATES = ("attached", "recovering", "frozen", "transferred", "terminated")
OWN_FIELDS = [at for at, name in enumerate(FIELDS) if name not in ("index", "seq")]


def prepared(new_driver, trouble):
    driver = new_driver()
    driver.change_map(level=4)
    for state in (*STATES, "attached"):
        driver.session(state, "changed" if state in driver.machine.sessions else state)
    if trouble == "the target is drained":
        driver.do("c", ops.drain)
    elif trouble == "the target is lost":
        driver.pass_ms(4_500, alive="ab")
    return driver


@pytest.mark.parametrize("trouble", [None, "the target is drained", "the target is lost", "another node asks"])
def test_each_session_gets_the_record_and_the_events_of_a_single_move(new_driver, trouble):
    bulk, single = (prepared(new_driver, trouble) for _ in range(2))
    actor = "b" if trouble == "another node asks" else "a"
    candidates = [("changed", 7), ("absent", 1), *((name, bulk.version(name)) for name in STATES), ("attached", 1)]

    assert bulk.do(actor, ops.move_in_bulk, candidates, "c") == ("OK", None)

    events = []
    for name, version in candidates:
        outcome, _ = single.do(actor, ops.freeze, name, version, "DRAIN", "c")
        events += single.applied.events
        if outcome == "OK":
            single.do(actor, ops.transfer, name, version + 1)
            events += single.applied.events
    assert [[event[at] for at in OWN_FIELDS] for event in bulk.applied.events] == [
        [event[at] for at in OWN_FIELDS] for event in events
    ]
    for name in (*STATES, "changed"):
        one, other = (driver.machine.sessions[name]._replace(owned_since=0) for driver in (bulk, single))
        assert one == other
    assert bulk.machine.sessions["attached"].owner == ("a" if trouble else "c")


def test_it_needs_level_4_and_has_a_limit(driver):
    driver.change_map(level=3)
    assert driver.do("a", ops.move_in_bulk, [("s", 1)], "b")[0] == "MALFORMED"
    driver.change_map(level=4)
    assert driver.do("a", ops.move_in_bulk, [("s", 1)] * ops.SWEEP_MAX, "b")[0] == "OK"
    assert driver.do("a", ops.move_in_bulk, [("s", 1)] * (ops.SWEEP_MAX + 1), "b")[0] == "MALFORMED"
