"""The model of values, on small histories and against a search through all orders."""

from dataclasses import replace
from itertools import combinations, permutations
from math import inf
from random import Random

import pytest

from jepsen_like.checkers.values import BEGIN, LOGIN, READ, WRITE, Operation, violations


def operation(kind, value, called, returned, **more):
    return Operation(kind=kind, value=value, called=called, returned=returned, **{"session": "s", "life": 1, **more})


def write(value, called, returned=inf, **more):
    return operation(WRITE, value, called, returned, **more)


def save(value, called, returned=inf, handle="a", **more):
    return write(value, called, returned, handle=handle, **more)


def get(value, at, **more):
    return operation(READ, value, at, at + 1, **more)


def arrival(value, at, handle="b", **more):
    return operation(BEGIN, value, -inf, at, handle=handle, **{"is_live": True, **more})


LOGGED_IN = [operation(LOGIN, "key", 0, 1), operation(BEGIN, "key", 0, 1, handle="a", is_live=True)]

VALID = {
    "a read during a save sees either value": [save("x", 2, 9), get("key", 3), get("x", 5)],
    "a refused save has no effect": [save("x", 2, 3, outcome="fail"), get("key", 4)],
    "an unknown save never commits": [save("x", 2, 3, outcome="info"), arrival("key", 5), get("key", 6)],
    "an unknown save commits late": [save("x", 2, 3, outcome="info"), get("key", 4), get("x", 6)],
    "a superseded save is never seen": [save("x", 2, 9), save("y", 3, 9), get("key", 4), get("y", 6)],
    "a canceled save supersedes one": [save("x", 2, 9), save("y", 3, 4, outcome="info"), get("y", 10)],
    "an acknowledgement arrives after the next handle": [save("x", 2, 9), arrival("x", 5)],
    "a paused worker gets an old handle": [
        arrival("key", 9, is_live=False),
        arrival("key", 3, "c"),
        save("x", 4, 5, "c"),
    ],
    "a conditional write replaces what it expects": [save("x", 2, 3), write("y", 4, 5, expected="x"), get("y", 6)],
    "an unknown login began a life": [operation(LOGIN, "new", 2, 3, outcome="info", life=None), get("new", 4, life=2)],
    "sessions are independent": [operation(LOGIN, "key", 2, 3, session="t"), write("x", 4, 5, session="t")],
}
INVALID = {
    "a read misses an acknowledged save": [save("x", 2, 3), get("key", 4)],
    "a handle misses a save that is acknowledged later": [save("x", 2, 9), arrival("key", 5)],
    "an unknown save commits under the next handle": [save("x", 2, outcome="info"), arrival("key", 5), get("x", 6)],
    "an old handle writes after one with a higher version": [
        arrival("key", 3, "c", version=2),
        arrival("key", 9, is_live=False, version=1),
        save("last", 10, handle="b", outcome="info"),
        get("last", 12),
    ],
    "overlapping saves swap": [save("x", 2, 9), save("y", 2, 9), get("x", 10)],
    "an unknown save commits after a later one": [save("x", 2, 3, outcome="info"), save("y", 4, 5), get("x", 6)],
    "an unknown write commits twice": [write("x", 2, outcome="info"), get("x", 3), save("y", 5, 6), get("x", 7)],
    "a handle misses the value of its reconnect": [write("x", 2, 5, returns="b"), arrival("key", 5)],
    "a refused save is seen": [save("x", 2, 3, outcome="fail"), get("x", 4)],
    "a value is seen before its write": [get("x", 2), save("x", 4, 5)],
    "a value comes from nowhere": [get("x", 2)],
    "a value survives its life": [get("key", 2, life=2)],
    "a life has two logins": [operation(LOGIN, "new", 2, 3)],
    "a conditional write erases a save": [save("x", 2, 3), write("y", 4, 5, expected="key")],
    "two conditional writes replace one value": [write("x", 2, 5, expected="key"), write("y", 2, 5, expected="key")],
    "conditional writes expect each other": [write("x", 2, 5, expected="y"), write("y", 2, 5, expected="x")],
}


@pytest.mark.parametrize("name", VALID)
def test_a_valid_history_passes(name):
    assert violations(LOGGED_IN + VALID[name]) == []


@pytest.mark.parametrize("name", INVALID)
def test_an_invalid_history_fails(name):
    assert len(violations(LOGGED_IN + INVALID[name])) == 1


def test_the_explanation_names_the_lost_save_and_the_handle_that_missed_it():
    (found,) = violations([*LOGGED_IN, save("x", 2, 9), arrival("key", 5)])
    assert "write 'x' of handle a (ok, from 2 to 9) precedes begin 'key' of handle b" in found


def test_values_must_be_unique():
    with pytest.raises(ValueError, match="same value"):
        violations([*LOGGED_IN, save("key", 2, 3)])


def test_thousands_of_overlapping_saves_need_no_search():
    saves = [save(f"v{number}", number, number + 200) for number in range(2, 3_000)]
    assert violations([*LOGGED_IN, *saves, get("v2999", 4_000)]) == []
    assert violations([*LOGGED_IN, *saves, get("v2998", 4_000)])


def random_history(rng):
    """Return up to five operations after the login. Handle b, if there is one, follows handle a."""
    values, history = ["key", "v0", "v1", "v2"], []
    for value in values[1 : rng.randint(2, 4)]:
        called = rng.randint(2, 12)
        way = rng.choice(({"handle": "a"}, {"handle": "a"}, {}, {"expected": rng.choice(values)}))
        outcome = rng.choice(("ok", "ok", "info", "fail"))
        history.append(write(value, called, called + rng.randint(0, 8), outcome=outcome, **way))
    seen = ["key", *(one.value for one in history)]
    history.append(get(rng.choice(seen), rng.randint(2, 16)))
    last = get(rng.choice(seen), rng.randint(2, 16))
    history.append(rng.choice((last, replace(last, kind=BEGIN, handle="b", is_live=True))))
    return sorted(history, key=lambda one: one.called)


def is_valid_order(order, history):
    value = "key"
    for one in order:
        if (one.expected or value if one.kind == WRITE else one.value) != value:
            return False
        value = one.value
    for first, second in combinations(order, 2):
        is_overtaken = second.handle == "a" and (
            first.handle == "b" or (first.handle == "a" and history.index(second) < history.index(first))
        )
        if is_overtaken or (second.outcome == "ok" and second.returned < first.called):
            return False
    return True


def has_valid_order(history):
    certain = [one for one in history if one.outcome == "ok"]
    unknown = [one for one in history if one.outcome == "info"]
    choices = (chosen for size in range(len(unknown) + 1) for chosen in combinations(unknown, size))
    return any(is_valid_order(order, history) for chosen in choices for order in permutations([*certain, *chosen]))


def test_the_model_agrees_with_a_search_through_all_orders():
    verdicts = []
    for seed in range(2_000):
        history = random_history(Random(seed))
        verdicts.append(has_valid_order(history))
        assert (not violations(LOGGED_IN + history)) == verdicts[-1], seed
    assert 200 < sum(verdicts) < 1_800
