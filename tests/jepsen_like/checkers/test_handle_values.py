"""Tests that each event of a simulated server reaches the model of values."""

import pytest

from jepsen_like.checkers import handle_values
from tests.jepsen_like.checkers.short_histories import at, numbered
from tests.jepsen_like.reference import MS


def event(ms, f, **value):
    return at(ms, "info", f, key="s", node="n1", value={"cluster": "c", **value})


def call(ms, f, value, outcome="ok", **more):
    return event(ms, f, value=value, outcome=outcome, until=(ms + 5) * MS, **more)


def opened(ms, value, handle="second", binding="t1", **more):
    return event(ms, "handle_opened", handle=handle, live=True, state_version=1, binding=binding, value=value, **more)


def made(ms):
    return event(ms, "host_made", state_version=1)


def login(ms, value, version):
    birth = event(ms + 1, "transition", event="SessionCreated", state_version=version)
    return call(ms, "host_call", value, call="login", binding="t1"), birth


def reconnect(ms, value, **more):
    verified = {"cluster": "c", "state_version": 1}
    return call(ms, "host_call", value, call="reconnect", binding="t2", verified=verified, **more)


def get(ms, value, version=1, **more):
    return event(ms, "host_get", value=value, state_version=version, since=ms * MS, **more)


SAVE = call(10, "host_save", "saved", handle="first")
LATER_SAVE = call(10, "host_save", "saved", handle="second")
SET = call(10, "host_set", "set", state_version=1)
RELEASE = event(10, "handle_release", handle="first", value="last", until=11 * MS)
RESTORED = event(30, "host_made", cluster="restored", state_version=9)
CASES = {
    "an arrival has the saved value": ([SAVE, opened(12, "saved")], True),
    "an arrival misses a save in flight": ([SAVE, opened(12, "key")], False),
    "an arrival misses set_value": ([SET, opened(30, "key")], False),
    "an arrival has a value that followed set_value": ([SET, SAVE, opened(30, "saved")], True),
    "an arrival is made after set_value": ([SET, made(20), opened(30, "key", made=4)], False),
    "an arrival is delivered after set_value": ([made(8), SET, opened(30, "key", made=3)], True),
    "a get misses a save": ([SAVE, get(20, "key")], False),
    "a get sees set_value": ([SET, get(20, "set")], True),
    "a reconnect misses set_value": ([SET, reconnect(20, None), opened(25, "key", binding="t2")], False),
    "a reconnect does not write its value": ([reconnect(20, "new"), opened(26, "key", binding="t2")], False),
    "a reconnect overwrites a save": ([SAVE, reconnect(20, "new"), opened(25, "new", binding="t2")], True),
    "if_unchanged overwrites a save": ([SAVE, reconnect(20, "new", expected="key")], False),
    "if_unchanged overlooks a save": ([SAVE, reconnect(20, None, expected="key")], False),
    "if_unchanged refuses": ([SAVE, reconnect(20, None, expected="key", outcome="fail")], True),
    "a last value is lost": ([RELEASE, opened(20, "key")], True),
    "a last value is saved": ([RELEASE, RELEASE, opened(20, "last")], True),
    "a last value follows the next handle": ([RELEASE, opened(20, "key"), get(30, "last")], False),
    "a new life has its own value": ([*login(20, "next", 5), get(30, "next", 5)], True),
    "a new life has the old value": ([*login(20, "next", 5), get(30, "key", 5)], False),
    "a restore forgets a save": ([SAVE, RESTORED, get(40, "key", 9, cluster="restored")], True),
    "a handle does not begin with a later replay of its binding": (
        [opened(8, "key", binding="t2"), LATER_SAVE, reconnect(30, None, outcome="info")],
        True,
    ),
    "a handle does not begin with a refused replay of its binding": (
        [made(8), SET, reconnect(20, None, outcome="fail"), opened(30, "key", binding="t2", made=3)],
        True,
    ),
    "a reconnect misses a set_value that followed its refused attempt": (
        [reconnect(6, None, outcome="fail"), SET, reconnect(20, None), opened(25, "key", binding="t2")],
        False,
    ),
    "a restored life changes by itself": (
        [SAVE, RESTORED, get(40, "key", 9, cluster="restored"), get(50, "saved", 9, cluster="restored")],
        False,
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_short_history_has_this_verdict(case):
    events, is_valid = CASES[case]
    history = numbered(*login(0, "key", 1), opened(5, "key", "first"), *events)
    assert handle_values.check(history, {}).valid is is_valid
