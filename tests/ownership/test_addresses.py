"""What the machine's events record about a client's address."""

import pytest

from raftstore import Binding
from raftstore.ownership.events import event_as_dict
from raftstore.ownership.snapshot import FrozenState, restore
from raftstore.protocol import ops
from raftstore.protocol.gateway_names import ASLEEP, DIALLED, NOWHERE

HOME = NOWHERE._replace(remote="198.51.100.7:51820")
AWAY = Binding("t2", "tcp", "[2001:db8::1]:443")


def newest(driver):
    return event_as_dict(driver.applied.events[-1])


def remote_after(driver, node, op, *fields):
    assert driver.do(node, op, "s", *fields)[0] == "OK"
    return newest(driver)["remote"]


def test_events_have_the_field_starting_with_the_entry_that_raises_the_level(driver):
    driver.change_map(level=1)
    driver.do("a", ops.create, "s", HOME, 600_000)
    assert len(driver.applied.events[0]) == 18 and "remote" not in newest(driver)
    driver.change_map(level=2)
    assert newest(driver)["remote"] is None
    assert remote_after(driver, "a", ops.renew, 1, 600_000) == HOME.remote


def test_each_change_records_the_resulting_address(driver):
    driver.change_map(level=2)
    assert remote_after(driver, "a", ops.create, HOME, 600_000) == HOME.remote
    assert remote_after(driver, "a", ops.reattach, 1, AWAY) == AWAY.remote
    assert remote_after(driver, "a", ops.renew, 2, 600_000) == AWAY.remote
    assert driver.do("b", ops.reattach, "s", 3, HOME)[0] == "OWNERSHIP_CONFLICT"
    assert newest(driver)["remote"] is None
    assert remote_after(driver, "a", ops.freeze, 3, "MIGRATION", "b") is None
    assert remote_after(driver, "a", ops.transfer, 4) is None
    assert remote_after(driver, "b", ops.resume, 5, HOME) == HOME.remote
    driver.pass_ms(6_000, alive="c")
    assert remote_after(driver, "c", ops.failover, 6, HOME) == HOME.remote
    assert remote_after(driver, "c", ops.detach, 7, "GONE") is None
    assert remote_after(driver, "c", ops.renew, 8, 600_000) is None
    assert remote_after(driver, "c", ops.terminate, 9, "POLICY") is None


@pytest.mark.parametrize(
    "placeholder",
    [
        NOWHERE,
        NOWHERE._replace(transport_id="refused-by vpn-1"),
        HOME._replace(transport_id=ASLEEP),
        HOME._replace(proto=DIALLED),
        HOME._replace(transport_id="refused-by vpn-1", proto=DIALLED),
    ],
)
def test_a_placeholder_of_a_gateway_is_not_an_address(driver, placeholder):
    driver.change_map(level=2)
    assert remote_after(driver, "a", ops.create, placeholder, 600_000) is None
    assert remote_after(driver, "a", ops.renew, 1, 600_000) is None


def test_the_setting_leaves_addresses_out_and_survives_a_snapshot(driver):
    driver.change_map(level=2, client_addresses="omit")
    assert remote_after(driver, "a", ops.create, HOME, 600_000) == ""
    driver.machine = restore(FrozenState(driver.machine).chunks())
    assert remote_after(driver, "a", ops.reattach, 1, AWAY) == ""
    assert AWAY.remote.encode() not in driver.applied.events_packed
    driver.change_map(level=2, client_addresses="record")
    assert remote_after(driver, "a", ops.renew, 2, 600_000) == AWAY.remote


@pytest.mark.parametrize(("setting", "remote"), [("record", AWAY.remote), ("omit", "")])
def test_a_rebind_has_one_event_with_the_new_address(driver, setting, remote):
    driver.change_map(level=6, client_addresses=setting)
    _, before = driver.do("a", ops.create, "s", HOME, 600_000)
    assert remote_after(driver, "a", ops.rebind, 1, AWAY) == remote
    assert [event_as_dict(event)["event"] for event in driver.applied.events] == ["Rebound"]
    assert driver.machine.sessions["s"] == before._replace(state_version=2, binding="\n".join(AWAY))


def test_below_level_6_a_rebind_in_the_log_is_malformed(driver):
    driver.change_map(level=5)
    driver.do("a", ops.create, "s", HOME, 600_000)
    assert driver.do("a", ops.rebind, "s", 1, AWAY)[0] == "MALFORMED"
