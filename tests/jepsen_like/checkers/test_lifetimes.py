"""Tests of the rules for lasting sessions, deadlines, and the ids of lost owners."""

import pytest

from jepsen_like.checkers import lifetimes
from jepsen_like.checkers.lifetimes import CLAIMED_EARLY, EXPIRED, EXTENDED, STILL_TAKEN
from tests.jepsen_like.checkers.short_histories import at, linked
from tests.jepsen_like.reference import MS

NO_OPTIONS = {"ttl_ms": None, "keep_alive": None, "host_ttl_ms": None}


def event(ms, f, node="n1", **value):
    return at(ms, "info", f, key="s", node=node, value={"cluster": "c", **value})


def call(ms, kind, **options):
    return event(
        ms, "host_call", call=kind, binding=f"t{ms}", outcome="ok", until=(ms + 9) * MS, **NO_OPTIONS | options
    )


def transition(ms, name, op, **more):
    fields = {"event": name, "op": op, "to_state": "ATTACHED", "reason": None, "detail": None, "expires_at_ms": 500}
    return event(ms, "transition", state_version=ms, index=ms, owner="n1", **fields | more)


def login(**options):
    made = event(3, "host_made", state_version=2, keep_alive=options.get("keep_alive"))
    return [call(1, "login", **options), transition(2, "SessionCreated", "create", detail="t1"), made]


def reconnect(expires_at_ms, **options):
    bound = transition(11, "Reattached", "reconnect", detail="t10", expires_at_ms=expires_at_ms)
    made = event(12, "host_made", state_version=11, keep_alive=options.get("keep_alive"))
    return [call(10, "reconnect", **options), bound, made]


def errors_of(*events):
    return {kind.what for kind in lifetimes.check(linked(*events), {}).kinds}


@pytest.mark.parametrize(
    ("events", "errors"),
    [
        (login(), set()),
        (login(ttl_ms=500), {EXTENDED}),
        (login(host_ttl_ms=500), {EXTENDED}),
        (login(keep_alive=False), {EXTENDED}),
        (login(ttl_ms=500, keep_alive=True), set()),
        (login() + reconnect(600, ttl_ms=500), {EXTENDED}),
        (login(ttl_ms=500) + reconnect(600, keep_alive=True), set()),
    ],
)
def test_a_renewal_needs_a_lasting_session_or_keep_alive(events, errors):
    assert errors_of(*events, transition(20, "Renewed", "renew", expires_at_ms=900)) == errors


@pytest.mark.parametrize(
    ("second", "errors"), [(reconnect(500), set()), (reconnect(900), {EXTENDED}), (reconnect(900, ttl_ms=1), set())]
)
def test_only_a_reconnect_with_a_ttl_moves_a_deadline(second, errors):
    assert errors_of(*login(ttl_ms=500), *second) == errors


@pytest.mark.parametrize(
    ("options", "could_renew", "errors"),
    [
        ({}, True, {EXPIRED}),
        ({}, False, set()),
        ({"ttl_ms": 500}, True, set()),
        ({"ttl_ms": 500, "keep_alive": True}, True, {EXPIRED}),
    ],
)
def test_a_healthy_node_lets_only_a_deadline_expire(options, could_renew, errors):
    history = linked(*login(**options), event(500, "host_expired", could_renew=could_renew))
    history[-1]["value"]["made"] = history[-2]["index"]
    assert {kind.what for kind in lifetimes.check(history, {}).kinds} == errors


def absent(ms, node="n1"):
    return event(ms, "owner_absent", node, index=ms)


def present(ms):
    return event(ms, "owner_present", index=ms)


@pytest.mark.parametrize(
    ("changes", "errors"),
    [
        ([], {CLAIMED_EARLY}),
        ([absent(20, "n2")], {CLAIMED_EARLY}),
        ([absent(10), present(19)], {CLAIMED_EARLY}),
        ([absent(20)], set()),
        ([absent(10), present(20)], set()),
    ],
)
def test_a_claim_ends_only_the_life_of_an_absent_owner(changes, errors):
    ended = transition(20, "Terminated", "terminate", to_state="TERMINATED", reason="OWNER_LOST")
    assert errors_of(*login(), *changes, ended) == errors


@pytest.mark.parametrize(
    ("changes", "errors"),
    [([], set()), ([absent(10)], {STILL_TAKEN}), ([absent(22)], set()), ([absent(10), present(22)], set())],
)
def test_a_claim_gets_the_id_of_an_owner_that_is_absent_throughout(changes, errors):
    refused = call(20, "login", replace=False, reason="SESSION_EXISTS") | {"node": "n2"}
    assert errors_of(*sorted([*login(), *changes, refused], key=lambda one: one["time"])) == errors
