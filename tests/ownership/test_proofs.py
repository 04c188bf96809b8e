"""`reconnect` spends a proof of freshness in the transition that binds, and `login` starts a life without any."""

import pytest

from raftstore.ownership import sessions
from raftstore.ownership.records import VALUE_AT, stored_fields
from raftstore.ownership.snapshot import FrozenState, restore, state_sum
from raftstore.protocol import ops
from tests.ownership.conftest import BINDING


def token(number):
    return number.to_bytes(ops.TOKEN_DIGEST_BYTES, "big")


@pytest.fixture
def driver(driver):
    driver.change_map(level=4)
    driver.session("attached")
    return driver


def reconnect(driver, *, nonce=None, token=None, ttl_ms=None, value=None, node="a"):
    return driver.do(node, ops.reconnect, "s", driver.version(), BINDING, nonce, token, ttl_ms, value)


def test_one_transition_spends_the_token_and_replaces_value_and_ttl(driver):
    _, record = reconnect(driver, token=token(1), ttl_ms=9_000, value=b"next")
    assert (record.state_version, record.value, record.expires_at_ms) == (2, b"next", driver.now_ms + 9_000)
    assert reconnect(driver, token=token(1), ttl_ms=5_000, value=b"replayed") == ("REPLAY_DETECTED", record)
    _, later = reconnect(driver, token=token(2))
    assert (later.value, later.expires_at_ms) == (record.value, record.expires_at_ms)


def test_a_counter_must_grow_and_takes_no_room(driver):
    before = len(stored_fields(driver.machine.sessions["s"]))
    assert [reconnect(driver, nonce=nonce)[0] for nonce in (5, 5, 4, 6)] == ["OK", *["REPLAY_DETECTED"] * 2, "OK"]
    assert len(stored_fields(driver.machine.sessions["s"])) == before
    assert len(stored_fields(driver.machine.sessions["s"])) == VALUE_AT


def test_bytes_that_straddle_two_spent_tokens_are_fresh(driver):
    reconnect(driver, token=b"aaaabbbb")
    reconnect(driver, token=b"ccccdddd")
    assert reconnect(driver, token=b"bbbbcccc")[0] == "OK"


def test_a_refused_transition_spends_nothing(driver):
    assert reconnect(driver, token=token(1), ttl_ms=2**50)[0] == "LIMIT_EXCEEDED"
    assert reconnect(driver, token=token(1))[0] == "OK"


def test_a_full_session_forgets_no_token(driver):
    assert {reconnect(driver, token=token(number))[0] for number in range(ops.TOKENS_MAX)} == {"OK"}
    assert reconnect(driver, token=token(ops.TOKENS_MAX))[0] == "TOKENS_EXHAUSTED"
    assert reconnect(driver, token=token(0))[0] == "REPLAY_DETECTED"
    assert state_sum(restore(FrozenState(driver.machine).chunks())) == state_sum(driver.machine)


def test_tokens_follow_the_session_to_its_next_owner(driver):
    reconnect(driver, token=token(1))
    driver.pass_ms(4_000, alive="bc")
    assert driver.do("b", ops.failover, "s", 2, None, False)[0] == "OK"
    assert reconnect(driver, token=token(1), node="b")[0] == "REPLAY_DETECTED"


@pytest.mark.parametrize("value", [None, b"key"])
def test_tokens_survive_packing_and_a_snapshot(driver, monkeypatch, value):
    monkeypatch.setattr(sessions, "UNPACKED_KEPT", 0)
    monkeypatch.setattr(sessions, "PACK_MIN", 0)
    _, record = reconnect(driver, token=token(1), value=value)
    frozen = FrozenState(driver.machine)
    driver.machine = restore(frozen.chunks())
    assert driver.machine.sessions["s"] == record
    assert reconnect(driver, token=token(1))[0] == "REPLAY_DETECTED"


def test_a_login_forgets_counter_and_tokens_and_has_a_time_of_its_own(driver):
    _, first = reconnect(driver, nonce=7, token=token(1), value=b"old")
    driver.do("a", ops.terminate, "s", 2, "NEW_LOGIN")
    assert driver.do("b", ops.login, "s", BINDING, 9_000, None, 3, None)[0] == "INVALID_TRANSITION"
    driver.pass_ms(1)
    _, second = driver.do("b", ops.login, "s", BINDING, 9_000, None, 3, None)
    assert (second.nonce, second.tokens, second.value, second.epoch) == (0, None, None, first.epoch + 1)
    assert second.created_at_ms > first.created_at_ms


def test_level_3_supports_neither_operation(new_driver):
    driver = new_driver()
    driver.change_map(level=3)
    driver.session("attached")
    assert reconnect(driver, nonce=1)[0] == "MALFORMED"
    assert driver.do("a", ops.login, "s", BINDING, 9_000, None, 1, None)[0] == "MALFORMED"
