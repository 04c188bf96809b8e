"""Tests of the checker for nodes without a majority."""

from typing import Any

import pytest

from jepsen_like.checkers import quorumless
from jepsen_like.history import Event
from tests.jepsen_like.checkers.short_histories import at, numbered, op
from tests.jepsen_like.reference import MS, TEST


def lost(ms: int, node: str = "n1") -> Event:
    return at(ms, "ok", "quorum", node=node, value=False)


def found(ms: int, node: str = "n1") -> Event:
    return at(ms, "ok", "quorum", node=node, value=True)


LIMIT = 3_600  # election timeout + lease


@pytest.mark.parametrize(
    ("events", "valid"),
    [
        (op(6_000, 6_001, "ok", 1), False),
        (op(6_000, 6_001, "ok", 1, f="get"), False),
        (op(6_000, 6_001, "ok", 1, f="get-local"), "not checked"),
        (op(6_000, 6_001, "ok", 1, node="n2"), "not checked"),
        (op(6_000, 6_001, "fail", 1), True),
        (op(6_000, 6_001, "fail", 1, error="UNREACHABLE"), "not checked"),  # the node was not even running
        (op(1_100, 1_000 + LIMIT, "ok", 1), "not checked"),  # the lease may still run
        (op(900, 6_000, "ok", 1), "not checked"),  # invoked before the loss, and answered late
        ([found(5_000), *op(6_000, 6_001, "ok", 1)], "not checked"),
        ([lost(2_000), *op(5_000, 5_001, "ok", 1)], False),  # reported twice: the first one counts
        ([found(2_000), lost(3_000), *op(6_000, 6_001, "ok", 1)], "not checked"),
        ([at(6_000, "ok", "owns", node="n1", key="s", value={"owns": True, "epoch": 1})], False),
        ([at(6_000, "ok", "owns", node="n1", key="s", value={"owns": False, "epoch": 1})], True),
        ([at(4_000, "ok", "owns", node="n1", key="s", value={"owns": True, "epoch": 1})], "not checked"),
        ([at(6_000, "ok", "packet", node="n1", key="s", value={"epoch": 1})], False),
        ([at(6_000, "ok", "packet", node="n1", key="s", value={"epoch": 1, "asked": 4_000 * MS})], True),
        ([at(6_000, "ok", "owns", node="n1", key="s", value={"from": 0, "to": 5_000 * MS, "epoch": 1})], False),
        ([at(6_000, "ok", "owns", node="n1", key="s", value={"from": 0, "to": 4_000 * MS, "epoch": 1})], True),
    ],
)
def test_a_node_without_a_majority_serves_nothing_beyond_its_lease(events: list[Event], valid: bool | str) -> None:
    """n1 loses the majority after one second. Operations are not checked while its lease may still run."""
    assert quorumless.check(numbered(lost(1_000), *events), TEST).valid == valid


@pytest.mark.parametrize(
    ("asked_ms", "kind", "more", "valid"),
    [
        (9_000, "info", {"error": "DEADLINE_PASSED"}, False),
        (9_000, "fail", {"error": "NO_QUORUM"}, True),
        (9_000, "info", {"error": "CALLER_LEFT"}, True),  # a caller that leaves gets no answer
        (2_000, "info", {"error": "DEADLINE_PASSED"}, "not checked"),  # it could not know yet
    ],
)
def test_a_node_that_receives_nothing_leaves_no_caller_in_doubt(
    asked_ms: int, kind: str, more: dict[str, Any], valid: bool | str
) -> None:
    """The node receives nothing after the first second.

    It knows that after two election timeouts, and must then refuse new operations.
    """
    deaf = at(1_000, "info", "deaf", node="n1", value=True)
    history = numbered(deaf, *op(asked_ms, asked_ms + 400, kind, 1, value={"reason": more["error"]}, **more))
    assert quorumless.check(history, TEST).valid == valid
    healed = at(8_500, "info", "deaf", node="n1", value=False)
    assert quorumless.check(numbered(healed, *history), TEST).valid == "not checked"


@pytest.mark.parametrize(("asked", "valid"), [({}, False), ({"is_of_a_stop": True}, "not checked")])
def test_only_a_stop_may_propose_a_value_although_its_node_receives_nothing(asked, valid) -> None:
    deaf = at(1_000, "info", "deaf", node="n1", value=True)
    invoke, unknown = op(8_000, 8_400, "info", 1, f="set_value", error="DEADLINE_PASSED")
    assert quorumless.check(numbered(deaf, invoke | {"value": asked}, unknown), TEST).valid == valid


def test_how_fast_the_minority_refuses_is_reported() -> None:
    """The checker always reports the time, but judges it only if the test has a limit."""
    history = numbered(lost(0), *op(5_000, 5_002, "fail", 1), *op(6_000, 6_040, "fail", 2), *op(1, 900, "fail", 3))
    verdict = quorumless.check(history, TEST)
    assert verdict.valid is True
    figures = {
        "answers_without_quorum": 2,
        "deaf": 0,
        "refusal_p50_ms": 2.0,
        "refusal_p99_ms": 40.0,
        "refusal_max_ms": 40.0,
    }
    assert verdict.stats.items() >= figures.items()
    assert quorumless.check(history, TEST | {"refusal_max_ms": 39}).valid is False
    assert quorumless.check(history, TEST | {"refusal_max_ms": 40}).valid is True


def test_where_every_node_had_its_majority_there_is_nothing_to_judge() -> None:
    """If no node ever lost its majority, the verdict is neither a failure nor a pass."""
    history = numbered(found(0), *op(1, 9_000, "ok", 1))
    assert quorumless.check(history, TEST).valid == "not checked"
