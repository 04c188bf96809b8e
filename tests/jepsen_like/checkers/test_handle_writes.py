"""Tests of the checker for last values, logouts and starved calls."""

import pytest

from jepsen_like.checkers import handle_writes
from jepsen_like.checkers.handle_writes import STARVED, STILL_ALIVE, VALUE_LOST
from tests.jepsen_like.checkers.short_histories import at, linked
from tests.jepsen_like.reference import MS


def event(ms, f, **value):
    return at(ms, "info", f, key="s", node="n1", value={"cluster": "c", "incarnation": "1", **value})


def opened(ms, version, handle="first"):
    made = event(ms, "host_made", state_version=version)
    return made, event(ms, "handle_opened", handle=handle, live=True, state_version=version, made=ms)


def ended_at_node(ms, version):
    return event(ms, "host_ended", made=1, state_version=version)


def answer(ms):
    return event(ms, "host_answer", value="last") | {"key": None}


def release(is_late=False):
    return event(30, "handle_release", handle="first", outcome="ok", until=30 * MS, value="last", is_late=is_late)


def transition(ms, version, name, op, to_state="ATTACHED", **more):
    return event(ms, "transition", state_version=version, event=name, op=op, to_state=to_state, **more)


def stored(ms, version, value):
    return transition(ms, version, "ValueChanged", "set_value", value=value)


def save(ms, until_ms, value, outcome="ok"):
    return event(ms, "host_save", handle="first", value=value, outcome=outcome, until=until_ms * MS)


def logout(ms, outcome, reason=None, lasts_ms=5, **more):
    return event(ms, "host_logout", handle="first", outcome=outcome, reason=reason, until=(ms + lasts_ms) * MS, **more)


def renewal(ms, until_ms):
    return event(ms, "host_renew", state_version=1, until=until_ms * MS)


def freeze(ms, version):
    return transition(ms, version, "Frozen", "freeze", "FROZEN")


def errors_of(*events, before=()):
    login = transition(0, 1, "SessionCreated", "create", value="key")
    return [kind.what for kind in handle_writes.check(linked(login, *before, *opened(1, 1), *events), {}).kinds]


RECONNECT = (transition(20, 2, "Reattached", "reconnect"), *opened(21, 2, "second"))
LATE_BINDING = transition(40, 2, "Reattached", "reconnect", value="key")
DETACH = transition(20, 2, "Detached", "detach", "RECOVERING", value=None)
RELEASE = release()
LAPSE = event(25, "handle_lapsed", handle="first")
ARRIVAL = opened(40, 1, "second")
PROPOSAL = event(40, "host_hands_on", state_version=1)
SET = (event(15, "host_set", value="a"), stored(20, 2, "a"))
DUE = event(90, "host_due", handle="first")
MOVED = event(31, "handle_ended", handle="first", reason="MOVED")
SAVES = [save(10 + number, 50, value) for number, value in enumerate("abcd")]
COMMITS = [stored(20, 2, "a"), stored(30, 3, "b"), stored(40, 4, "c")]
CASES = {
    "a save waits for two commits": ([*SAVES, stored(20, 2, "a"), stored(30, 3, "c"), stored(40, 4, "d")], []),
    "a save waits for three commits": ([*SAVES, *COMMITS], [STARVED]),
    "a save is answered after later ones": ([save(9, 50, "z"), *SAVES[:3], *COMMITS], []),
    "a renewal waits for two commits": ([*SAVES[:3], renewal(15, 35), *COMMITS], []),
    "a renewal waits for three commits": ([*SAVES[:3], renewal(15, 45), *COMMITS], [STARVED]),
    "a logout waits for three commits": ([*SAVES[:3], logout(15, "info", lasts_ms=30), *COMMITS], [STARVED]),
    "a last value precedes a move": ([RELEASE, MOVED, stored(40, 2, "last"), freeze(50, 3)], []),
    "a move overtakes a last value": ([RELEASE, MOVED, freeze(50, 2)], [VALUE_LOST]),
    "an earlier save displaces a last value": ([RELEASE, MOVED, stored(40, 2, "a"), freeze(50, 3)], [VALUE_LOST]),
    "set_value displaces a last value": ([ended_at_node(18, 1), *SET, RELEASE, MOVED, freeze(50, 3)], []),
    "set_value precedes the end and a move": (
        [*SET, ended_at_node(25, 2), RELEASE, MOVED, freeze(50, 3)],
        [VALUE_LOST],
    ),
    "a move precedes a lost worker's answer": ([LAPSE, RELEASE, MOVED, PROPOSAL, answer(45), freeze(50, 2)], []),
    "a move follows a lost worker's answer": (
        [LAPSE, RELEASE, MOVED, answer(35), PROPOSAL, freeze(50, 2)],
        [VALUE_LOST],
    ),
    "an arrival precedes a lost worker's answer": ([LAPSE, RELEASE, MOVED, *ARRIVAL, answer(45), freeze(50, 2)], []),
    "an arrival follows a lost worker's answer": (
        [LAPSE, RELEASE, MOVED, answer(35), *ARRIVAL, freeze(50, 2)],
        [VALUE_LOST],
    ),
    "an arrival follows a late release": ([release(is_late=True), MOVED, *ARRIVAL, freeze(50, 2)], []),
    "an arrival and a move overtake a last value": ([RELEASE, MOVED, *ARRIVAL, freeze(50, 2)], [VALUE_LOST]),
    "the next handle replaces a saved last value": (
        [RELEASE, MOVED, stored(35, 2, "last"), *opened(40, 2, "second"), stored(45, 3, "a"), freeze(50, 4)],
        [],
    ),
    "a late binding precedes a last value": ([RELEASE, MOVED, LATE_BINDING, stored(50, 3, "last"), freeze(60, 4)], []),
    "a binding with a handle overtakes a last value": (
        [RELEASE, MOVED, LATE_BINDING, *opened(45, 2, "second"), stored(50, 3, "last"), freeze(60, 4)],
        [VALUE_LOST],
    ),
    "a logout ends the life": ([logout(10, "ok"), transition(12, 2, "Terminated", "terminate", "TERMINATED")], []),
    "a logout only detaches": ([logout(18, "ok"), DETACH], [STILL_ALIVE]),
    "a logout claims an end": ([logout(10, "fail", "SESSION_TERMINATED"), *RECONNECT], [STILL_ALIVE]),
    "a logout claims an end, and nothing follows": (
        [logout(10, "fail", "SESSION_TERMINATED", has_expired=False)],
        [STILL_ALIVE],
    ),
    "a logout follows the expiry": ([logout(10, "fail", "SESSION_TERMINATED", has_expired=True)], []),
    "a logout precedes the sweep": (
        [logout(10, "fail", "SESSION_TERMINATED"), transition(50, 2, "Expired", "sweep", "TERMINATED")],
        [],
    ),
}


@pytest.mark.parametrize("case", CASES)
def test_a_short_history_has_exactly_these_errors(case):
    events, wanted = CASES[case]
    assert errors_of(*events) == wanted


EARLY_PROPOSAL = event(0, "host_hands_on", state_version=1)
NEXT_RECONNECT = transition(50, 3, "Reattached", "reconnect", value="key")
AFTER_A_LATE_BINDING = {
    "nothing": ([], []),
    "another process's sweep": ([transition(50, 3, "Expired", "sweep", "TERMINATED", incarnation="2")], []),
    "ample time": ([DUE], [VALUE_LOST]),
    "a renewal": ([transition(50, 3, "Renewed", "renew")], [VALUE_LOST]),
    "a reconnect of the next process": ([transition(50, 3, "Reattached", "reconnect", incarnation="2")], []),
    "a reconnect of the same process": ([NEXT_RECONNECT], [VALUE_LOST]),
    "a move": ([freeze(50, 3)], [VALUE_LOST]),
    "its handle": (opened(45, 2, "second"), [VALUE_LOST]),
}


@pytest.mark.parametrize("case", AFTER_A_LATE_BINDING)
def test_an_older_reconnect_may_overtake_a_last_value_only_if_its_process_does_no_more(case):
    events, wanted = AFTER_A_LATE_BINDING[case]
    assert errors_of(RELEASE, MOVED, LATE_BINDING, *events, before=[EARLY_PROPOSAL]) == wanted


def test_a_late_takeover_ends_the_duty_to_save_a_last_value():
    takeover = transition(40, 2, "OwnerChanged", "take", value="key", reason="FAILOVER", incarnation="2")
    detach = transition(50, 3, "Detached", "detach", "RECOVERING", value="key", reason="LATE_COMMIT", incarnation="2")
    comes_back = transition(60, 4, "OwnerChanged", "take", value="key", reason="TRANSFER")
    assert errors_of(RELEASE, MOVED, takeover, detach, comes_back) == []


@pytest.mark.parametrize("before", [[], [EARLY_PROPOSAL]], ids=["alone", "after a stale proposal"])
def test_a_reconnect_that_is_newer_than_the_handle_must_follow_its_last_value(before):
    proposal = event(35, "host_hands_on", state_version=1)
    assert errors_of(RELEASE, MOVED, proposal, LATE_BINDING, before=before) == [VALUE_LOST]


def test_only_the_proposals_of_its_own_node_tell_the_age_of_a_reconnect():
    late_rival = event(35, "host_hands_on", state_version=1) | {"node": "n2"}
    assert errors_of(RELEASE, MOVED, late_rival, LATE_BINDING, before=[EARLY_PROPOSAL]) == []
    early_rival = EARLY_PROPOSAL | {"node": "n2"}
    assert errors_of(RELEASE, MOVED, LATE_BINDING, before=[early_rival]) == [VALUE_LOST]


@pytest.mark.parametrize("own_proposals", [[], [PROPOSAL]], ids=["unrecorded", "recorded"])
@pytest.mark.parametrize(("node", "wanted"), [("n1", []), ("n2", [VALUE_LOST])])
def test_only_its_own_node_can_have_stopped_waiting_for_a_lost_worker(node, wanted, own_proposals):
    early = event(33, "host_hands_on", state_version=1) | {"node": node}
    assert errors_of(LAPSE, RELEASE, MOVED, early, answer(35), *own_proposals, freeze(50, 2)) == wanted


def test_a_saved_last_value_is_not_due_again_after_an_older_reconnect():
    second_of_a_pair = event(0, "host_hands_on", state_version=2)
    reconnects = [transition(ms, version, "Reattached", "reconnect", value="new") for ms, version in ((40, 3), (50, 4))]
    assert errors_of(RELEASE, MOVED, stored(35, 2, "last"), *reconnects, before=[second_of_a_pair]) == []
