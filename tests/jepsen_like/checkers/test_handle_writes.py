"""Tests of the checker for the saves, last values and logouts of handles."""

from __future__ import annotations

import pytest

from jepsen_like.checkers import handle_writes
from jepsen_like.checkers.handle_writes import OUT_OF_ORDER, STILL_ALIVE, VALUE_LOST, WRONG_OUTCOME
from tests.jepsen_like.checkers.short_histories import at, numbered
from tests.jepsen_like.reference import MS


def event(ms, f, **value):
    return at(ms, "info", f, key="s", node="n1", value={"cluster": "c", "incarnation": "1", **value})


def opened(ms, version, handle="first"):
    made = event(ms, "host_made", state_version=version)
    return made, event(ms, "handle_opened", handle=handle, live=True, state_version=version)


def transition(ms, version, name, op, to_state="ATTACHED", **more):
    return event(ms, "transition", state_version=version, event=name, op=op, to_state=to_state, **more)


def stored(ms, version, value):
    return transition(ms, version, "ValueChanged", "set_value", value=value)


def save(ms, until_ms, value, outcome="ok"):
    return event(ms, "host_save", handle="first", value=value, outcome=outcome, until=until_ms * MS)


def logout(ms, outcome, reason=None):
    return event(ms, "host_logout", handle="first", outcome=outcome, reason=reason, until=(ms + 5) * MS)


def errors_of(*events):
    login = transition(0, 1, "SessionCreated", "create", value=None)
    return [kind.what for kind in handle_writes.check(numbered(login, *opened(1, 1), *events), {}).kinds]


RECONNECT = (transition(20, 2, "Reattached", "reconnect"), *opened(21, 2, "second"))
DETACH = transition(20, 2, "Detached", "detach", "RECOVERING", value=None)
RELEASE = event(30, "handle_release", handle="first", outcome="ok", until=30 * MS, value="last")
DUE = event(90, "host_due", handle="first")
CASES = {
    "saves in order": ([save(10, 20, "a"), save(11, 30, "b"), stored(15, 2, "a"), stored(25, 3, "b")], []),
    "an older save wins": (
        [save(10, 30, "a"), save(11, 20, "b"), stored(15, 2, "b"), stored(25, 3, "a")],
        [OUT_OF_ORDER],
    ),
    "a cancelled save commits late": (
        [save(10, 11, "a", "info"), save(12, 20, "b"), stored(15, 2, "b"), stored(25, 3, "a")],
        [OUT_OF_ORDER],
    ),
    "a cancelled save is lost": ([save(10, 11, "a", "info")], []),
    "a save follows another handle": ([save(10, 40, "a"), *RECONNECT, stored(30, 3, "a")], [OUT_OF_ORDER]),
    "a refused save commits": ([save(10, 11, "a", "fail"), stored(15, 2, "a")], [WRONG_OUTCOME]),
    "a save succeeds too early": ([save(10, 11, "a"), stored(15, 2, "a")], [WRONG_OUTCOME]),
    "a last value is saved": ([DETACH, RELEASE, stored(40, 3, "last"), DUE], []),
    "a last value is overdue": ([DETACH, RELEASE, DUE], [VALUE_LOST]),
    "a last value is not due yet": ([DETACH, RELEASE], []),
    "a last value follows a reconnect": ([*RECONNECT, RELEASE, DUE], []),
    "a last value follows an unseen arrival": ([event(20, "host_made", state_version=1), RELEASE, DUE], []),
    "a logout ends the life": ([logout(10, "ok"), transition(12, 2, "Terminated", "terminate", "TERMINATED")], []),
    "a logout only detaches": ([logout(18, "ok"), DETACH], [STILL_ALIVE]),
    "a logout claims an end": ([logout(10, "fail", "SESSION_TERMINATED"), *RECONNECT], [STILL_ALIVE]),
    "a logout precedes the sweep": (
        [logout(10, "fail", "SESSION_TERMINATED"), transition(50, 2, "Expired", "sweep", "TERMINATED")],
        [],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_short_history_has_exactly_these_errors(case):
    events, wanted = CASES[case]
    assert errors_of(*events) == wanted
