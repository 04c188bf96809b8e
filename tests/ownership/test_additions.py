"""What protocol level 5 adds to the machine: the kind of a session, and the claim of an abandoned id."""

import msgpack
import pytest

from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport
from raftstore.ownership.records import acts_until_ms
from raftstore.ownership.snapshot import FrozenState, restore, state_sum
from raftstore.protocol import ops
from raftstore.protocol.formats import LEVEL_4_DATA_FORMAT, LEVEL_5_DATA_FORMAT
from tests.ownership.conftest import BINDING

TTL_MS = 600_000
WINDOW_MS = 20_000


@pytest.fixture
def driver(driver):
    driver.change_map(level=5, reattach_window_ms=WINDOW_MS)
    return driver


def send(driver, node, op, *fields):
    """Unlike `Driver.do`, this sends exactly these fields."""
    driver.seq += 1
    packed = msgpack.packb([op.number, driver.seq, 2**50, *fields])
    incarnation = driver.machine.nodes[node].incarnation
    ((_, (reason, record)),) = driver.batch((node, incarnation, 0, [packed])).groups[0][2]
    return str(reason or "OK"), record


def create(driver, *additions):
    return send(driver, "a", ops.create, "s", BINDING, TTL_MS, None, *additions)


def end_as_abandoned(driver, *, version=None, additions=(True,)):
    return send(driver, "b", ops.terminate, "s", version or driver.version(), "OWNER_LOST", False, *additions)


def log_in(driver):
    return send(driver, "b", ops.login, "s", BINDING, TTL_MS, None, driver.version(), b"next")


def lose_a_for(driver, ms):
    driver.pass_ms(acts_until_ms(driver.machine.nodes["a"]) + ms - driver.now_ms, alive="bc")


@pytest.mark.parametrize(("additions", "is_lasting"), [((), None), ((False,), None), ((True,), True)])
def test_a_session_is_lasting_only_if_its_operation_says_so(driver, additions, is_lasting):
    assert create(driver, *additions)[1].is_lasting is is_lasting


@pytest.mark.parametrize("additions", [(1,), (None,), (True, True)])
def test_invalid_additions_are_malformed(driver, additions):
    assert create(driver, *additions)[0] == "MALFORMED"


def test_additions_are_malformed_below_their_level(new_driver):
    driver = new_driver()
    driver.change_map(level=4)
    assert create(driver, True)[0] == "MALFORMED"


def test_the_kind_travels_with_the_session(driver):
    create(driver, True)
    steps = [
        ("a", ops.set_value, b"value"),
        ("a", ops.renew, TTL_MS),
        ("a", ops.detach, "DETACHED"),
        ("a", ops.reconnect, BINDING, 1, None, TTL_MS, None),
        ("a", ops.freeze, "MIGRATION", "b"),
        ("a", ops.transfer),
        ("b", ops.resume, BINDING),
    ]
    for node, op, *fields in steps:
        outcome, record = driver.do(node, op, "s", driver.version(), *fields)
        assert (outcome, record.is_lasting) == ("OK", True), op.name
    driver.pass_ms(9_000, alive="c")
    assert driver.do("c", ops.failover, "s", driver.version(), BINDING, False)[1].is_lasting


@pytest.mark.parametrize(
    ("op", "fields"), [(ops.renew, (TTL_MS,)), (ops.reconnect, (BINDING, 1, None, TTL_MS, None))], ids=["renew", "bind"]
)
def test_a_deadline_never_becomes_lasting_again(driver, op, fields):
    create(driver, True)
    assert send(driver, "a", op, "s", 1, *fields, *op.adding(ops.AS_DEADLINE))[1].is_lasting is None
    assert send(driver, "a", ops.renew, "s", 2, TTL_MS, False)[1].is_lasting is None


def test_the_next_life_has_its_own_kind(driver):
    create(driver, True)
    driver.do("a", ops.terminate, "s", 1, "POLICY")
    driver.pass_ms(1, alive="b")
    assert log_in(driver)[1].is_lasting is None


@pytest.mark.parametrize(("level", "data_format"), [(4, LEVEL_4_DATA_FORMAT), (5, LEVEL_5_DATA_FORMAT)])
def test_a_snapshot_has_the_format_of_its_level(new_driver, level, data_format):
    driver = new_driver()
    driver.change_map(level=level)
    _, record = create(driver, *[True] * (level - 4))
    chunks = list(FrozenState(driver.machine).chunks())
    assert msgpack.unpackb(chunks[0])[2] == data_format
    restored = restore(chunks)
    assert (restored.sessions["s"], state_sum(restored)) == (record, state_sum(driver.machine))


def test_an_id_can_be_claimed_exactly_a_window_after_its_owner_was_lost(driver):
    _, first = create(driver)
    lose_a_for(driver, WINDOW_MS - 1)
    assert end_as_abandoned(driver) == ("OWNER_STILL_LIVE", first)
    lose_a_for(driver, WINDOW_MS)
    assert end_as_abandoned(driver)[0] == "OK"
    _, second = log_in(driver)
    assert (second.owner, second.epoch, second.value) == ("b", first.epoch + 1, b"next")


def test_an_owner_that_has_returned_keeps_its_ids(driver):
    _, first = create(driver)
    lose_a_for(driver, WINDOW_MS)
    driver.do("a", ops.renew_lease)
    assert end_as_abandoned(driver) == ("OWNER_STILL_LIVE", first)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"additions": ()}, "OWNERSHIP_CONFLICT"),
        ({"additions": (False,)}, "OWNERSHIP_CONFLICT"),
        ({"version": 7}, "VERSION_MISMATCH"),
    ],
)
def test_a_refused_claim_leaves_the_abandoned_life_alone(driver, options, reason):
    _, first = create(driver)
    lose_a_for(driver, WINDOW_MS)
    assert end_as_abandoned(driver, **options) == (reason, first)
    assert driver.machine.sessions["s"] == first


def test_an_owner_without_a_gate_keeps_its_ids_until_its_report_is_deleted(driver):
    def report(entry):
        assert driver.do("b", ops.change_table, driver.machine.table.version, [(GATEWAYS + "a", entry)])[0] == "OK"

    report(GatewayReport(f"{101:016x}", has_gate=False).encode())
    _, first = create(driver)
    lose_a_for(driver, 2 * WINDOW_MS)
    assert end_as_abandoned(driver) == ("OWNER_STILL_LIVE", first)
    report(None)
    assert end_as_abandoned(driver)[0] == "OK"
