"""Tests of the rules for listings."""

import pytest

from jepsen_like.checkers import listings
from jepsen_like.checkers.listings import ENDED, MISSING, NOT_LOST, STALE
from tests.jepsen_like.checkers.short_histories import at, linked


def event(ms, f, **value):
    return at(ms, "info", f, key="s", node="n1", value={"cluster": "c"} | value)


def transition(ms, name, to_state="ATTACHED", expires_at_ms=3_600_000):
    return event(ms, "transition", state_version=ms, event=name, to_state=to_state, expires_at_ms=expires_at_ms)


def expiry(ms):
    return event(ms, "transition", state_version=ms, event="Expired", to_state="TERMINATED", reason="TTL_EXPIRED")


def handle(ms, until=None):
    yield event(ms, "host_made", state_version=ms)
    yield event(ms, "handle_opened", handle="h", live=True, made=ms, state_version=ms)
    if until is not None:
        yield event(until, "handle_turned", handle="h", live=False)


def verdict(events, shown, **asked):
    """Judge a listing that runs from 10 ms to 30 ms, of a session that was created at 1 ms."""
    sessions = {} if shown is None else {"s": {"state": "ATTACHED", "state_version": 1, "is_owner_lost": False} | shown}
    listed = event(30, "host_listed", **{"prefix": "", "sessions": sessions, "cluster_ms": 30} | asked)
    history = linked(transition(1, "SessionCreated"), event(10, "begins"), listed, *events)
    began = next(one["index"] for one in history if one["f"] == "begins")
    next(one for one in history if one["f"] == "host_listed")["value"]["began"] = began
    return listings.check(history, {})


@pytest.mark.parametrize(
    ("events", "shown", "kind"),
    [
        ([transition(5, "Renewed")], {}, STALE),
        ([], {"state": "TERMINATED"}, ENDED),
        (list(handle(2)), None, MISSING),
        ([*handle(2), transition(40, "Terminated", "TERMINATED")], None, MISSING),
        ([*handle(2), expiry(40)], None, MISSING),
        ([*handle(2), event(20, "host_ended", made=2), transition(35, "Renewed"), expiry(40)], None, MISSING),
        ([*handle(2), event(20, "host_ended", made=2), expiry(3_600_000)], None, MISSING),
        (list(handle(2, 40)), {"is_owner_lost": True}, NOT_LOST),
    ],
)
def test_a_wrong_listing_is_convicted(events, shown, kind):
    assert [error.what for error in verdict(events, shown).kinds] == [kind]


@pytest.mark.parametrize(
    ("events", "shown"),
    [
        ([transition(20, "Renewed")], {}),
        (list(handle(20)), None),
        (list(handle(2, 20)), {"is_owner_lost": True}),
        ([*handle(2), transition(20, "Terminated", "TERMINATED")], None),
        ([*handle(2), transition(3, "Renewed", expires_at_ms=20), event(20, "host_ended", made=2), expiry(40)], None),
    ],
)
def test_a_change_during_the_call_may_show_or_not(events, shown):
    assert not verdict(events, shown).errors


@pytest.mark.parametrize("asked", [{"prefix": "t"}, {"cluster": "another"}], ids=str)
def test_a_listing_need_not_show_what_it_does_not_cover(asked):
    assert not verdict(list(handle(2)), None, **asked).errors
