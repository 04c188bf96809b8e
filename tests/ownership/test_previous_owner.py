"""From protocol level 6 on, the event of each move names the previous owner. Older entries replay as they were."""

import pytest

from raftstore.ownership import StateMachine
from raftstore.ownership.events import event_as_dict
from raftstore.ownership.previous_owner import previous_owner_in
from raftstore.protocol import ops
from tests.ownership.conftest import BINDING, INCARNATIONS

AWAY = ("t2 of b", "tcp", "203.0.113.9:4500")
TTL_MS = 600_000
OWNER = INCARNATIONS["a"]
FROM_LIVE_OWNER = {
    "roam": [("b", ops.take, 1, AWAY, 1, None, None, None, OWNER)],
    "migration": [("a", ops.freeze, 1, "MIGRATION", "b"), ("a", ops.transfer, 2)],
    "drain": [("a", ops.move_in_bulk, "b")],
    "replacing-login": [("b", ops.replace, 1, AWAY, TTL_MS, None, None, OWNER)],
    "login": [("a", ops.terminate, 1, "LOGOUT"), ("b", ops.login, AWAY, TTL_MS, None, 2)],
    "revival": [("a", ops.terminate, 1, "LOGOUT"), ("b", ops.revive, None, TTL_MS, None, 2)],
}
FROM_LOST_OWNER = {
    "takeover": [("b", ops.take, 1, AWAY, 1)],
    "failover": [("b", ops.failover, 1, AWAY)],
    "unbound-failover": [("b", ops.failover, 1, None)],
    "bulk-failover": [("b", ops.failover_in_bulk, True)],
    "login-after-a-loss": [("b", ops.replace, 1, AWAY, TTL_MS)],
}
# What release 0.11.0 computes from the entries of `make_all_moves` at level 5.
RELEASED_HEAD = "63984d74c822d0b3778964ced52de0737de3ae2a75637ba7e1f76cced5443a0a"


def make_all_moves(driver, suffix=""):
    """Move one session from a to b in each way. Returns the last event of each, by the name of the way."""
    for name in FROM_LIVE_OWNER | FROM_LOST_OWNER:
        driver.session("attached", name + suffix)
    driver.pass_ms(1, alive="abc")
    events = {name: move(driver, name + suffix, steps) for name, steps in FROM_LIVE_OWNER.items()}
    driver.pass_ms(30_000, alive="bc")
    events |= {name: move(driver, name + suffix, steps) for name, steps in FROM_LOST_OWNER.items()}
    assert driver.do("a", ops.renew_lease)[0] == "OK"
    return events


def move(driver, session_id, steps):
    for node, op, *fields in steps:
        assert driver.do(node, op, [[session_id, 1]] if op.is_bulk else session_id, *fields)[0] == "OK"
    event = event_as_dict(driver.applied.events[-1])
    assert (event["session_id"], event["owner"]) == (session_id, "b")
    return event


def naming_a(events):
    return {name for name, event in events.items() if previous_owner_in(event) == "a"}


def test_every_kind_of_move_names_the_previous_owner(driver):
    driver.change_map(level=6)
    assert naming_a(make_all_moves(driver)) == {*FROM_LIVE_OWNER, *FROM_LOST_OWNER}


@pytest.mark.parametrize(
    ("way", "detail"),
    [("failover", "previous_owner=a t2 of b"), ("unbound-failover", "previous_owner=a"), ("roam", "a")],
)
def test_the_detail_keeps_what_earlier_releases_wrote(driver, way, detail):
    driver.change_map(level=6)
    assert make_all_moves(driver)[way]["detail"] == detail


def test_a_login_at_the_same_node_is_no_move(driver):
    driver.change_map(level=6)
    driver.session("terminated")
    driver.pass_ms(1, alive="a")
    assert driver.do("a", ops.login, "s", BINDING, TTL_MS, None, 2)[0] == "OK"
    assert event_as_dict(driver.applied.events[-1])["detail"] == "t1"


def test_a_log_of_level_5_has_the_chain_that_the_last_release_computes(driver):
    driver.change_map(level=5)
    make_all_moves(driver)
    assert driver.machine.head.hex() == RELEASED_HEAD


def test_a_rise_of_the_level_changes_only_later_events(driver):
    driver.change_map(level=5)
    before = make_all_moves(driver)
    last_of_level_5 = driver.index
    driver.change_map(level=6)
    after = make_all_moves(driver, "-2")
    assert (naming_a(before), naming_a(after)) == ({"roam", "migration", "drain"}, set(after))
    replica = StateMachine()
    heads = {index: replica.apply(index, 1, data).head for index, data in driver.entries}
    assert (heads[last_of_level_5].hex(), replica.head) == (RELEASED_HEAD, driver.machine.head)
