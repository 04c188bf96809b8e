"""Tests of the rules for reconnects that race at different nodes."""

import pytest

from jepsen_like.checkers import races
from jepsen_like.checkers.races import BOTH_WON, NO_RIVAL, WINNER_EVICTED
from tests.jepsen_like.checkers.short_histories import at, numbered
from tests.jepsen_like.reference import MS

DEADLINE = 7_000


def event(ms, f, node, **value):
    return at(ms, "info", f, key="s", node=node, value={"cluster": "c", **value})


def reconnect(binding, node, outcome, *, read=1, counter=None, token=None, reason=None, incarnation=1):
    proof = {"counter": counter, "token": token}
    result = {"outcome": outcome, "reason": reason, "until": 5_000 * MS}
    seen = {"read": read, "first_read": read, "incarnation": incarnation}
    return event(5, "host_reconnect", node, binding=binding, asked=[["n1", DEADLINE, 1]], **seen, **proof, **result)


def conflict(node="n2", *, counter=2, **options):
    return reconnect("loser", node, "fail", counter=counter, reason="OWNERSHIP_CONFLICT", **options)


def transition(version, node, op, name="Reattached", detail=None):
    return event(
        10 * version, "transition", node, state_version=version, op=op, event=name, detail=detail, incarnation=1
    )


def bound(version, binding, node):
    return transition(version, node, "reconnect", detail=binding)


def hand_over(ms, version=2, number=1):
    return event(
        ms, "host_hand_over", "n1", to="n2", deadline=DEADLINE, number=number, state_version=version, has_handle=True
    )


def errors_of(*events):
    return {kind.what for kind in races.check(numbered(*events), {}).kinds}


WON = (reconnect("winner", "n1", "ok", counter=1), bound(2, "winner", "n1"))
WITH_A_COUNTER = reconnect("loser", "n2", "info", counter=2)
WITH_A_TOKEN = reconnect("loser", "n2", "info", token="t")
AFTER_A_WINNER = {
    "a conflict": ([conflict()], set()),
    "a second handle": ([reconnect("loser", "n2", "ok", counter=2), bound(5, "loser", "n2")], {BOTH_WON}),
    "a spent proof without a handle": ([WITH_A_TOKEN, bound(5, "loser", "n2")], {BOTH_WON}),
    "an ordinary move": (
        [reconnect("next", "n2", "ok", read=2, token="t"), hand_over(25), bound(5, "next", "n2")],
        set(),
    ),
    "a turn at the same node": ([reconnect("next", "n1", "ok", counter=2), bound(3, "next", "n1")], set()),
    "an eviction": ([WITH_A_TOKEN, hand_over(25)], {WINNER_EVICTED}),
    "an eviction below level 5": ([WITH_A_TOKEN, hand_over(25, number=None)], {WINNER_EVICTED}),
    "a login whose request has the same deadline": ([WITH_A_TOKEN, hand_over(25, number=2)], set()),
    "an eviction after a save": ([WITH_A_TOKEN, transition(3, "n1", "set_value"), hand_over(35, 3)], {WINNER_EVICTED}),
    "a late eviction with a token": ([WITH_A_TOKEN, hand_over(1_021)], {WINNER_EVICTED}),
    "a late binding with a token": (
        [WITH_A_TOKEN, hand_over(1_021), bound(103, "loser", "n2")],
        {BOTH_WON, WINNER_EVICTED},
    ),
    "a late eviction with counters": ([WITH_A_COUNTER, hand_over(1_021)], {WINNER_EVICTED}),
    "a conflict of a later call": ([conflict(read=2)], {NO_RIVAL}),
    "a conflict with a migration": ([conflict(read=2), transition(3, "n3", "transfer")], {NO_RIVAL}),
    "a conflict with a veto": ([conflict(read=2), event(30, "host_vetoed", "n1")], {NO_RIVAL}),
    "a conflict at the same node": ([conflict("n1")], {NO_RIVAL}),
    "a conflict at the same node after a restart": ([conflict("n1", incarnation=2)], set()),
    "a conflict of a token at the same node": ([conflict("n1", counter=None, token="t")], set()),
    "a second handle for a token at the same node": (
        [reconnect("loser", "n1", "ok", token="t"), bound(3, "loser", "n1")],
        {BOTH_WON},
    ),
    "a stale proof at the same node": ([conflict("n1", counter=1)], set()),
}


@pytest.mark.parametrize("case", AFTER_A_WINNER)
def test_what_may_follow_a_reconnect_that_has_won(case):
    events, expected = AFTER_A_WINNER[case]
    assert errors_of(*WON, *events) == expected


def test_a_request_to_another_owner_evicts_nobody():
    """A login's request can have the same deadline."""
    loser = WITH_A_TOKEN | {"value": WITH_A_TOKEN["value"] | {"asked": [["n3", DEADLINE, 1]]}}
    assert errors_of(*WON, loser, hand_over(25)) == set()


def test_a_rival_that_got_no_handle_has_not_won():
    failed = (reconnect("first", "n1", "info", counter=1), bound(2, "first", "n1"))
    assert errors_of(*failed, reconnect("second", "n2", "ok", counter=2), bound(5, "second", "n2")) == set()


def test_a_request_that_arrives_again_in_a_later_life_can_lose_there():
    loser = conflict("n1", counter=None, token="t", read=3)
    loser["value"]["first_read"] = 1
    revived = transition(3, "n1", "login", "Revived")
    assert errors_of(revived, loser) == {NO_RIVAL}
    assert (
        errors_of(revived, reconnect("winner", "n1", "ok", read=3, token="w"), bound(4, "winner", "n1"), loser) == set()
    )
