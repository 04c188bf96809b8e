"""Tests of what the checkers of handles and of hosts' calls excuse, and what they do not."""

from __future__ import annotations

import pytest

from jepsen_like.checkers import handles, host_rules
from jepsen_like.checkers.handles import WRONG_RELEASE
from jepsen_like.checkers.host_rules import EVICTED, OTHER_LIFE
from tests.jepsen_like.checkers.short_histories import at, numbered
from tests.jepsen_like.reference import MS


def event(ms, f, node="n1", **value):
    return at(ms, "info", f, key="s", node=node, value={"cluster": "c", **value})


def opened(ms, handle, worker, *, version=1, life=1, live=True, veto=True):
    options = {"has_on_release": True, "release_veto": veto}
    return event(
        ms, "handle_opened", handle=handle, worker=worker, state_version=version, life=life, live=live, **options
    )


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
    return [kind.what for kind in checker.check(numbered(*events), {}).kinds]


ELSEWHERE = opened(20, "second", "b", version=2)
NEW_LIFE = opened(20, "second", "b", version=3, life=2)
SUCCESSORS = {
    "after a release": ([release("ok"), ELSEWHERE], []),
    "after a lapse": ([event(11, "handle_lapsed", handle="first"), ELSEWHERE], []),
    "without a release": ([ELSEWHERE], [WRONG_RELEASE]),
    "at another worker after a veto": ([release("fail"), ELSEWHERE], [WRONG_RELEASE]),
    "at the same worker after a veto": ([release("fail"), opened(20, "second", "a")], []),
    "at the same worker, never true and without a release": ([opened(20, "second", "a", live=False)], [WRONG_RELEASE]),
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


def test_a_session_of_a_lost_cluster_continues_only_an_inherited_life():
    call = reconnect(1, 1, "ok", cluster="lost")
    assert errors_of(host_rules, call, BOUND) == []
    assert errors_of(host_rules, BIRTH, call, BOUND) == [OTHER_LIFE]
