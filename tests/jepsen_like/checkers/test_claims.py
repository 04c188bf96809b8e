"""Tests of the rules for logins with `replace=False`."""

import pytest

from jepsen_like.checkers import host_rules
from jepsen_like.checkers.host_rules import CLAIM_EVICTED, NOT_TAKEN, TWO_WINNERS
from tests.jepsen_like.checkers.short_histories import at, linked
from tests.jepsen_like.reference import MS


def event(ms, f, node="n1", **value):
    return at(ms, "info", f, key="s", node=node, value={"cluster": "c", **value})


def login(ms, outcome, node="n1", **more):
    asked = {"binding": f"t{ms}", "value": "v", "got_value": "v", **more}
    return event(ms, "host_call", node, call="login", outcome=outcome, until=(ms + 9) * MS, **asked)


def claim(ms, outcome, **more):
    return login(ms, outcome, replace=False, **more)


def refused(ms):
    return claim(ms, "fail", reason="SESSION_EXISTS")


def transition(ms, name, op, to_state="ATTACHED", reason=None, detail=None):
    fields = {"event": name, "op": op, "to_state": to_state, "reason": reason, "detail": detail}
    return event(ms, "transition", state_version=ms, **fields)


def birth(ms, called_ms):
    return transition(ms, "SessionCreated", "create", detail=f"t{called_ms}")


def end(ms, reason):
    return transition(ms, "Terminated", "terminate", "TERMINATED", reason)


def freeze(ms, reason=None):
    return transition(ms, "Frozen", "freeze", "FROZEN", reason)


def rebound(ms, called_ms):
    return transition(ms, "Reattached", "reattach", detail=f"t{called_ms}")


def handle_ends(ms, reason, *, is_drained=False):
    return (
        event(4, "handle_opened", handle="first", live=True, made=3),
        event(ms, "host_ended", made=3, is_drained=is_drained),
        event(ms, "handle_ended", handle="first", reason=reason),
    )


def errors_of(*events):
    return {kind.what for kind in host_rules.check(linked(*events), {}).kinds}


WON = (claim(1, "ok"), birth(2, 1), event(3, "host_made"))
AFTER_A_WINNER = {
    "a refusal": ([refused(20)], set()),
    "a winner after a logout": ([end(15, "LOGOUT"), claim(20, "ok"), birth(22, 20)], set()),
    "a winner that waits for a logout": ([claim(20, "ok"), end(21, "LOGOUT"), birth(22, 20)], set()),
    "a winner that replaces": ([claim(20, "ok"), end(21, "NEW_LOGIN"), birth(22, 20)], {TWO_WINNERS, CLAIM_EVICTED}),
    "a winner without an end": ([claim(20, "ok"), birth(22, 20)], {TWO_WINNERS}),
    "a winner that does not know": ([claim(20, "info"), birth(22, 20)], {TWO_WINNERS}),
    "a winner in a login's gap": ([login(19, "info"), claim(20, "ok"), end(21, "NEW_LOGIN"), birth(22, 20)], set()),
    "an end": ([claim(20, "info"), end(21, "NEW_LOGIN")], {CLAIM_EVICTED}),
    "an end during a login elsewhere": ([login(19, "info", "n2"), refused(20), end(21, "NEW_LOGIN")], {CLAIM_EVICTED}),
    "a hand-over": ([refused(20), freeze(21)], {CLAIM_EVICTED}),
    "a hand-over after a refused login": ([login(5, "fail"), refused(20), freeze(21)], {CLAIM_EVICTED}),
    "a login's late hand-over": ([login(19, "info"), refused(9_000), freeze(9_001)], set()),
    "a hand-over of a version that the login never saw": (
        [login(19, "info"), rebound(8_000, 1), refused(9_000), freeze(9_001)],
        {CLAIM_EVICTED},
    ),
    "a drain": ([refused(20), freeze(21, "DRAIN")], set()),
    "a failover": ([refused(20), transition(21, "OwnerChanged", "failover", reason="FAILOVER")], {CLAIM_EVICTED}),
    "a takeover": ([refused(20), transition(21, "OwnerChanged", "failover", reason="AUTOMATIC_FAILOVER")], set()),
    "a binding of the loser": ([refused(20), rebound(21, 20)], {CLAIM_EVICTED}),
    "a new binding of the winner": ([refused(20), rebound(21, 1)], set()),
    "a handle that is replaced": ([refused(20), *handle_ends(21, "REPLACED")], {CLAIM_EVICTED}),
    "a handle that a login replaces": ([login(19, "info"), refused(20), *handle_ends(21, "REPLACED")], set()),
    "a handle that is drained": ([refused(20), *handle_ends(21, "MOVED", is_drained=True)], set()),
    "a handle that is closed": ([refused(20), *handle_ends(21, "DETACHED")], set()),
    "a refusal after the end": ([end(15, "LOGOUT"), refused(20)], {NOT_TAKEN}),
    "a refusal during the end": ([refused(20), end(21, "LOGOUT")], set()),
    "a refusal during a birth": ([end(15, "LOGOUT"), refused(20), claim(21, "ok"), birth(22, 21)], set()),
    "a refusal before a birth": ([end(15, "LOGOUT"), refused(20), claim(21, "info"), birth(40, 21)], {NOT_TAKEN}),
    "another refusal after the end": ([end(15, "LOGOUT"), claim(20, "fail", reason="OWNER_STILL_LIVE")], set()),
}


@pytest.mark.parametrize("case", AFTER_A_WINNER)
def test_what_may_follow_a_claim_that_has_won(case):
    events, expected = AFTER_A_WINNER[case]
    assert errors_of(*WON, *events) == expected


def test_an_id_is_free_before_its_first_life():
    assert errors_of(refused(1), claim(20, "ok"), birth(21, 20)) == {NOT_TAKEN}


def test_a_life_that_a_restored_cluster_has_inherited_is_taken():
    assert errors_of(refused(1)) == set()
    assert errors_of(refused(1), end(20, "LOGOUT")) == set()
