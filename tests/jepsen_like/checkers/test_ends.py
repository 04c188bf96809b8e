"""Tests of the rules for `end`."""

import pytest

from jepsen_like.checkers import ends, host_rules
from jepsen_like.checkers.ends import GOES_ON, LATER_LIFE, NOT_RELEASED, STILL_LIVE, WRONG_RESULT
from jepsen_like.checkers.host_rules import EVICTED, REFUSAL_EVICTED
from tests.jepsen_like.checkers.short_histories import at, linked
from tests.jepsen_like.reference import MS


def event(ms, f, **value):
    return at(ms, "info", f, key="s", node="n1", value={"cluster": "c", **value})


def transition(ms, name, to_state, reason=None, detail=None, **more):
    fields = {"event": name, "op": "any", "to_state": to_state, "reason": reason, "detail": detail}
    return event(ms, "transition", state_version=ms, **fields, **more)


def birth(ms, **more):
    return transition(ms, "SessionCreated", "ATTACHED", **more)


def terminated(ms, reason="END", detail=None):
    return transition(ms, "Terminated", "TERMINATED", reason, detail)


def handle(ms, until=None, *, has_on_release=False, reason="END", **more):
    name = f"h{ms}"
    options = {"has_on_release": has_on_release, "release_veto": True}
    yield event(ms, "host_made", state_version=ms, **more)
    yield event(ms, "handle_opened", handle=name, live=True, made=ms, state_version=ms, **options, **more)
    if until is not None:
        yield event(until, "host_ended", made=ms, is_drained=False)
        yield event(until, "handle_turned", handle=name, live=False, is_drained=False)
        yield event(until, "handle_ended", handle=name, reason=reason)


def release(ms, until, outcome="ok"):
    return event(ms, "handle_release", handle="h2", outcome=outcome, until=until * MS)


def call(outcome="ok", *, had_session=True, read=2, was_living=True, force=False):
    """Yield a call that runs from 10 ms to 30 ms."""
    found = {"read": read, "was_living": was_living}
    yield event(10, "host_call", call="end", ends_with="END", force=force, outcome=outcome, until=30 * MS, **found)
    if outcome == "ok":
        yield event(30, "end_returned", ends_with="END", had_session=had_session)


def rot(ms):
    return at(ms, "info", "fault", value={"kind": "rot", "detail": "s at n1"})


TOO_LATE = list(call(had_session=False, read=5, was_living=False))
RELEASING = list(handle(2, 15, has_on_release=True))
SECOND_LIFE = [*handle(2, 12), terminated(13, "NEW_LOGIN"), birth(14)]
CASES = {
    "the handle ends first": ([*handle(2, 15), *call(), terminated(20)], []),
    "the handle ends afterwards": ([*handle(2, 31), *call(), terminated(20)], [STILL_LIVE]),
    "the handle never ends": ([*handle(2), *call(), terminated(20)], [STILL_LIVE]),
    "the life had ended before": ([*handle(2, 25), terminated(5, "OTHER"), *TOO_LATE], []),
    "its owner is not waited for": ([*handle(2, 31), terminated(5, "OTHER"), *TOO_LATE], [STILL_LIVE]),
    "a handle becomes live later": ([*call(), terminated(20), *handle(40)], [STILL_LIVE]),
    "an earlier life is still served": (
        [*handle(2, 31), terminated(3, "OTHER"), birth(4), *call(read=4), terminated(20)],
        [STILL_LIVE],
    ),
    "a later life is served": ([*SECOND_LIFE, *handle(15), *call()], []),
    "a later life is terminated": ([*SECOND_LIFE, *call(), terminated(20)], [LATER_LIFE]),
    "a failed call terminates it": ([*SECOND_LIFE, *call("info"), terminated(40)], [LATER_LIFE]),
    "the call has found that life": ([*SECOND_LIFE, *call(read=14), terminated(20)], []),
    "an error promises nothing": ([*handle(2), *call("fail")], []),
    "the life goes on": ([*call()], [GOES_ON]),
    "a stale read misses it": ([*handle(2), *call(had_session=False, read=0, was_living=False)], [STILL_LIVE, GOES_ON]),
    "memory is corrupted meanwhile": ([*call(), rot(15)], []),
    "memory is corrupted afterwards": ([*call(), rot(35)], [GOES_ON]),
    "a lost cluster still serves it": ([*handle(2, cluster="lost"), *call(), terminated(20)], [STILL_LIVE]),
    "a restored cluster has it again": ([*call(), terminated(20), *handle(40, cluster="restored")], []),
    "it is released first": ([*RELEASING, release(15, 19), *call(), terminated(20)], []),
    "it is released too late": ([*RELEASING, release(15, 21), *call(), terminated(20)], [NOT_RELEASED]),
    "a veto is ignored": ([*RELEASING, release(15, 19, "fail"), *call(), terminated(20)], [NOT_RELEASED]),
    "a veto is overridden": (
        [*RELEASING, release(15, 19, "fail"), *call(force=True), terminated(20, detail="OPERATOR")],
        [],
    ),
    "True without a life": ([terminated(5, "OTHER"), *call(read=5, was_living=False)], [WRONG_RESULT]),
    "False for its own end": ([*call(had_session=False), terminated(20)], [WRONG_RESULT]),
}
EVICTIONS = {
    "it fetches its life": ([*handle(2, 15, reason="MOVED"), *call()], []),
    "it fetches a later life": ([*SECOND_LIFE, *handle(15, 20, reason="MOVED"), *call()], [EVICTED]),
    "it explains no new login": ([*handle(2, 15, reason="NEW_LOGIN"), *call()], [EVICTED]),
    "a refused call ends a handle": ([*handle(2, 15, reason="MOVED"), *call("fail")], [REFUSAL_EVICTED]),
    "it has met a veto": ([*handle(2, 15, reason="MOVED"), event(16, "host_vetoed"), *call("fail")], []),
}


def errors_of(checker, events):
    return [kind.what for kind in checker.check(linked(birth(1), *events), {}).kinds]


@pytest.mark.parametrize("case", CASES)
def test_a_call_is_held_to_its_promise(case):
    events, errors = CASES[case]
    assert errors_of(ends, events) == errors


@pytest.mark.parametrize("case", EVICTIONS)
def test_a_call_explains_only_the_move_of_its_own_life(case):
    events, errors = EVICTIONS[case]
    assert errors_of(host_rules, events) == errors


def test_a_run_without_a_call_is_not_checked():
    assert ends.check(linked(birth(1), *handle(2)), {}).valid == "not checked"
