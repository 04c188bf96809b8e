"""The value of a session in the machine, in its snapshots, and in a restored cluster."""

import msgpack
import pytest

from raftstore.ownership.events import event_as_dict
from raftstore.ownership.recovery import begin_again
from raftstore.ownership.snapshot import restore, state_sum
from raftstore.protocol import ops
from tests.support.machines import as_rows, chunks_of, records_of

BINDING = ("t1", "udp", "198.51.100.7:51820")
KEY = b"\xff-secret"


@pytest.fixture
def with_values(driver):
    driver.change_map(level=3)
    assert driver.do("a", ops.create_with_value, "s", BINDING, 600_000, None, KEY)[0] == "OK"
    driver.session("attached", "plain")
    return driver


def test_below_level_3_the_log_holds_no_values(driver):
    driver.change_map(level=2)
    assert driver.do("a", ops.create_with_value, "s", BINDING, 600_000, None, KEY)[0] == "MALFORMED"


def test_every_transition_keeps_the_value_until_the_end(with_values):
    driver = with_values
    steps = [
        ("a", ops.detach, "GONE"),
        ("a", ops.reattach, BINDING),
        ("a", ops.renew, 60_000),
        ("a", ops.freeze, "MIGRATION", "b"),
        ("a", ops.thaw),
        ("a", ops.freeze, "MIGRATION", "b"),
        ("a", ops.transfer),
        ("b", ops.resume, BINDING),
    ]
    for node, op, *fields in steps:
        answer, record = driver.do(node, op, "s", driver.version(), *fields)
        assert (answer, record.value) == ("OK", KEY)
    driver.pass_ms(6_000, alive="c")
    assert driver.do("c", ops.failover, "s", driver.version())[1].value == KEY
    driver.pass_ms(60_000, alive="c")
    driver.do("c", ops.sweep, [["s", driver.version()]])
    assert (driver.machine.sessions["s"].reason, driver.machine.sessions["s"].value) == ("TTL_EXPIRED", None)
    assert driver.machine.remembered["a"].results and KEY not in b"".join(chunks_of(driver.machine))


def test_the_trail_records_only_that_a_value_has_changed(with_values):
    assert with_values.do("a", ops.set_value, "s", 1, b"next-secret")[1].value == b"next-secret"
    [event] = map(event_as_dict, with_values.applied.events)
    assert (event["event"], event["op"], event["state_version"]) == ("ValueChanged", "set_value", 2)
    assert b"secret" not in with_values.applied.events_packed


def test_a_snapshot_holds_values_and_packs_other_sessions_as_before(with_values):
    machine = with_values.machine
    for _ in range(2):  # The records of a restored machine are packed.
        chunks = chunks_of(machine)
        assert [len(msgpack.unpackb(body)) for body in msgpack.unpackb(chunks[1])[2]] == [18, 17]
        machine = restore(chunks)
        assert records_of(machine) == records_of(with_values.machine)
        assert state_sum(machine) == state_sum(with_values.machine)


def test_a_stored_snapshot_of_format_4_holds_values(with_values):
    chunks = chunks_of(with_values.machine)
    assert records_of(restore(as_rows(chunks, 4))) == records_of(with_values.machine)
    with pytest.raises(ValueError, match="number of fields"):
        restore(as_rows(chunks, 3))


@pytest.mark.parametrize(("value", "problem"), [("text", "value"), (bytes(513), "value"), (b"other", "sum")])
def test_a_snapshot_with_a_changed_value_is_refused(with_values, value, problem):
    chunks = as_rows(chunks_of(with_values.machine), 4)
    kind, rows = msgpack.unpackb(chunks[1])
    rows[0][-1] = value
    with pytest.raises(ValueError, match=problem):
        restore([chunks[0], msgpack.packb([kind, rows]), *chunks[2:]])


@pytest.mark.parametrize(("end_sessions", "value"), [(False, KEY), (True, None)])
def test_a_restored_cluster_has_the_values_of_live_sessions(with_values, end_sessions, value):
    former = with_values.machine
    machine = begin_again(former, former.cluster_map, wall_ms=1_700_000_000_000, end_sessions=end_sessions)
    assert restore(chunks_of(machine)).sessions["s"].value == value
