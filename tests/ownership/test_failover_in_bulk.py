"""One operation takes over many sessions, each with the same result as an individual failover."""

import pytest

from raftstore.ownership.events import FIELDS
from raftstore.protocol import ops

BINDING = ("t1", "udp", "198.51.100.7:51820")
STATES = ("attached", "recovering", "frozen", "transferred", "terminated")
OWN_FIELDS = [at for at, name in enumerate(FIELDS) if name not in ("index", "seq")]


def prepared(new_driver, *, is_lost):
    driver = new_driver()
    driver.change_map(level=3)
    for state in (*STATES, "attached"):
        driver.session(state, "changed" if state in driver.machine.sessions else state)
    if is_lost:
        driver.pass_ms(4_500, alive="bc")
    return driver


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("automatic", [False, True])
def test_each_session_gets_the_record_and_the_event_of_a_single_failover(new_driver, automatic, is_lost):
    bulk, single = (prepared(new_driver, is_lost=is_lost) for _ in range(2))
    candidates = [("changed", 7), ("absent", 1), *((name, bulk.version(name)) for name in STATES), ("attached", 1)]

    assert bulk.do("c", ops.failover_in_bulk, candidates, automatic) == ("OK", None)

    events = []
    for name, version in candidates:
        single.do("c", ops.failover, name, version, BINDING if name == "attached" else None, automatic)
        events += single.applied.events
    assert [[event[at] for at in OWN_FIELDS] for event in bulk.applied.events] == [
        [event[at] for at in OWN_FIELDS] for event in events
    ]
    for name in (*STATES, "changed"):
        one, other = (driver.machine.sessions[name]._replace(owned_since=0) for driver in (bulk, single))
        assert one == other
    assert bulk.machine.sessions["attached"].owner == ("c" if is_lost else "a")


def test_it_needs_level_3_and_has_a_limit(driver):
    driver.change_map(level=2)
    assert driver.do("b", ops.failover_in_bulk, [("s", 1)], True)[0] == "MALFORMED"
    driver.change_map(level=3)
    assert driver.do("b", ops.failover_in_bulk, [("s", 1)] * ops.SWEEP_MAX, True)[0] == "OK"
    assert driver.do("b", ops.failover_in_bulk, [("s", 1)] * (ops.SWEEP_MAX + 1), True)[0] == "MALFORMED"
