"""Tests of what the checkers of handles and of hosts' calls excuse, and what they do not."""

import pytest

from jepsen_like.checkers import handles, host_rules
from jepsen_like.checkers.handles import LOST_WITHOUT_CAUSE, WRONG_RELEASE
from jepsen_like.checkers.host_rules import EVICTED, OTHER_LIFE
from tests.jepsen_like.checkers.short_histories import at, linked
from tests.jepsen_like.reference import MS


def event(ms, f, node="n1", **value):
    return at(ms, "info", f, key="s", node=node, value={"cluster": "c", **value})


def opened(ms, handle, worker, *, version=1, life=1, live=True, veto=True, made=None, **more):
    """The handle of an embedded host has an `incarnation` instead of a worker."""
    fields = {"has_on_release": True, "release_veto": veto, "made": ms if made is None else made, **more}
    if worker is not None:
        fields |= {"worker": worker, "life": life}
    return event(ms, "handle_opened", handle=handle, state_version=version, live=live, **fields)


def ended(ms, reason, *, is_drained=False):
    turned = event(ms, "handle_turned", handle="first", live=False, is_drained=is_drained)
    return turned, event(ms, "handle_ended", handle="first", reason=reason)


def transition(ms, version, name, op, to_state="ATTACHED", node="n1", detail=None):
    return event(ms, "transition", node, state_version=version, event=name, op=op, to_state=to_state, detail=detail)


def release(outcome):
    return event(11, "handle_release", handle="first", outcome=outcome, until=12 * MS, value=None)


def end_of_life(op, node="n1"):
    return transition(15, 2, "Terminated", op, "TERMINATED", node)


def errors_of(checker, *events):
    made = [event(one["value"]["made"], "host_made") for one in events if one["f"] == "handle_opened"]
    return [kind.what for kind in checker.check(linked(*made, *events), {}).kinds]


ELSEWHERE = opened(20, "second", "b", version=2)
NEW_LIFE = opened(20, "second", "b", version=3, life=2)
SUCCESSORS = {
    "after a release": ([release("ok"), ELSEWHERE], []),
    "after a lapse": ([event(11, "handle_lapsed", handle="first"), ELSEWHERE], []),
    "without a release": ([ELSEWHERE], [WRONG_RELEASE]),
    "at another worker after a veto": ([release("fail"), ELSEWHERE], [WRONG_RELEASE]),
    "at the same worker after a veto": ([release("fail"), opened(20, "second", "a")], []),
    "at the same worker, never true and without a release": ([opened(20, "second", "a", live=False)], [WRONG_RELEASE]),
    "at another worker, never true and without a release": ([opened(20, "second", "b", live=False)], [WRONG_RELEASE]),
    "after an expiry": ([end_of_life("sweep"), NEW_LIFE], []),
    "after an end at another node": ([end_of_life("terminate", "n2"), NEW_LIFE], []),
    "after an end at its own node": ([end_of_life("terminate"), NEW_LIFE], [WRONG_RELEASE]),
}


@pytest.mark.parametrize("case", SUCCESSORS)
def test_when_a_worker_may_get_the_next_handle(case):
    events, expected = SUCCESSORS[case]
    assert errors_of(handles, opened(1, "first", "a"), *ended(10, "REPLACED"), *events) == expected


def test_a_failed_release_counts_without_the_veto():
    first = opened(1, "first", "a", veto=False)
    assert errors_of(handles, first, *ended(10, "REPLACED"), release("fail"), ELSEWHERE) == []


EMBEDDED = {
    "after a release": ([release("ok")], []),
    "after a lost lease": ([event(11, "handle_unleased", handle="first")], []),
    "before a lost lease": ([event(21, "handle_unleased", handle="first")], [WRONG_RELEASE]),
    "without a release": ([], [WRONG_RELEASE]),
    "after a veto": ([release("fail")], [WRONG_RELEASE]),
}


@pytest.mark.parametrize("case", EMBEDDED)
def test_when_another_embedded_host_may_get_the_next_handle(case):
    events, expected = EMBEDDED[case]
    first, second = opened(1, "first", None, incarnation="1"), opened(20, "second", None, version=2, incarnation="2")
    assert errors_of(handles, first, *ended(10, "MOVED"), *events, second) == expected


@pytest.mark.parametrize(("lapsed_at", "expected"), [(5 * MS, []), (None, [WRONG_RELEASE])])
def test_a_handle_that_its_worker_gets_late_needs_a_release_or_a_lapse_too(lapsed_at, expected):
    late = opened(30, "first", "a", live=False, made=1, lapsed_at=lapsed_at)
    assert errors_of(handles, late, ELSEWHERE) == expected


@pytest.mark.parametrize(("lapsed_at", "expected"), [(5 * MS, []), (None, [LOST_WITHOUT_CAUSE])])
def test_a_handle_that_was_never_true_is_lost_only_after_a_lapse(lapsed_at, expected):
    late = opened(9, "first", "a", live=False, made=1, lapsed_at=lapsed_at)
    assert errors_of(handles, late, event(10, "handle_ended", handle="first", reason="WORKER_LOST")) == expected


def reconnect(ms, counter, outcome, cluster="c"):
    asked = {"binding": f"t{ms}", "counter": counter, "token": None}
    verified = {"cluster": cluster, "state_version": 1}
    return event(ms, "host_call", call="reconnect", verified=verified, outcome=outcome, until=(ms + 5) * MS, **asked)


BIRTH = transition(0, 1, "SessionCreated", "create")
BOUND = transition(2, 2, "Reattached", "reconnect", detail="t1")
EVICTIONS = {
    "by a replay": (ended(101, "MOVED"), [EVICTED]),
    "by a drain": (ended(101, "MOVED", is_drained=True), []),
    "by a replay during a drain": (ended(101, "REPLACED", is_drained=True), [EVICTED]),
    "after a call with an unknown outcome": ([reconnect(50, 2, "info"), *ended(101, "MOVED")], []),
    "after a refused call": ([reconnect(50, 2, "fail"), *ended(101, "MOVED")], [EVICTED]),
}


@pytest.mark.parametrize("case", EVICTIONS)
def test_what_may_end_a_handle_during_a_replay(case):
    events, expected = EVICTIONS[case]
    served = (BIRTH, reconnect(1, 1, "ok"), BOUND, opened(3, "first", "a"))
    assert errors_of(host_rules, *served, reconnect(100, 1, "fail"), *events) == expected


@pytest.mark.parametrize(("ended_ms", "expected"), [(4, []), (101, [EVICTED])])
def test_a_replay_may_not_end_a_handle_that_its_server_has_not_got_yet(ended_ms, expected):
    end = event(ended_ms, "host_ended", made=3, is_drained=False)
    late = opened(200, "first", "a", live=False, made=3), event(201, "handle_ended", handle="first", reason="MOVED")
    calls = (BIRTH, reconnect(1, 1, "ok"), BOUND, reconnect(100, 1, "fail"))
    assert errors_of(host_rules, *calls, end, *late) == expected


def test_a_session_of_a_lost_cluster_continues_only_an_inherited_life():
    call = reconnect(1, 1, "ok", cluster="lost")
    assert errors_of(host_rules, call, BOUND) == []
    assert errors_of(host_rules, BIRTH, call, BOUND) == [OTHER_LIFE]
