"""Tests of the checker that measures gaps in the service, and the recovery from faults."""

from typing import Any

from jepsen_like.checkers import availability
from jepsen_like.history import Event
from tests.jepsen_like.checkers.short_histories import at, numbered, op
from tests.jepsen_like.reference import MS, TEST


def fault(ms: int, f: str = "fault", kind: str | None = "partition", **more: Any) -> Event:
    return at(ms, "info", f, process="nemesis", value={"kind": kind, "nodes": ["n1"], **more})


def test_gaps_and_recovery_are_reported_per_fault() -> None:
    """The checker measures from the start of a fault to its end, and from there to the next success."""
    history = numbered(
        *op(0, 100, "ok", 1),
        fault(150),
        fault(200, effective=True),
        *op(210, 400, "ok", 1),
        *op(410, 990, "fail", 1),
        fault(950, "heal"),
        fault(1_000, "heal", effective=True),
        *op(1_010, 1_300, "ok", 1),
    )
    verdict = availability.check(history, TEST)
    (reported,) = verdict.stats["faults"]
    assert reported == {
        "kind": "partition",
        "nodes": ["n1"],
        "begin_s": 0.2,
        "end_s": 1.0,
        "ok_during": 1,
        "longest_gap_ms": 600.0,
        "recovery_ms": 300.0,
    }
    assert verdict.valid == "not checked"  # nothing was promised
    assert (verdict.stats["longest_gap_ms"], verdict.stats["recovery_max_ms"]) == (900.0, 300.0)


def test_a_heal_ends_the_faults_of_its_kind_or_all_if_it_has_no_kind() -> None:
    """Several faults may be active at the same time."""
    history = numbered(
        fault(1), fault(2, kind="kill"), fault(3, "heal"), fault(4, kind="pause"), fault(5, "heal", None)
    )
    assert [(f.kind, f.begin // MS, (f.end or 0) // MS) for f in availability.faults(history)] == [
        ("partition", 1, 3),
        ("kill", 2, 5),
        ("pause", 4, 5),
    ]


def test_a_slow_recovery_is_a_failure_if_the_test_sets_a_limit() -> None:
    """It is not a failure if the test has no limit, or if the run ended before the limit."""
    slow = numbered(fault(1), fault(10, "heal"), *op(20, 2_000, "ok", 1))
    assert availability.check(slow, TEST).valid == "not checked"
    assert availability.check(slow, TEST | {"recovery_max_ms": 1_000}).valid is False
    assert availability.check(slow, TEST | {"recovery_max_ms": 1_990}).valid is True
    idle = numbered(fault(1), fault(10, "heal"), *op(1_900, 2_000, "ok", 1))
    assert availability.check(idle, TEST | {"recovery_max_ms": 1_000}).valid == "not checked"
    short = numbered(fault(1), fault(10, "heal"), *op(20, 500, "fail", 1))
    assert availability.check(short, TEST | {"recovery_max_ms": 1_000}).valid == "not checked"
