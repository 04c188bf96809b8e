"""Tests of the checkers for leaders, nodes without a majority, and availability, and of all checkers together."""

from __future__ import annotations

from typing import Any

import pytest

from jepsen_like.checkers import availability, leaders, quorumless
from jepsen_like.checkers.compose import CHECKERS, check_all
from jepsen_like.checkers.verdict import Valid, Verdict, worst
from jepsen_like.history import Event
from tests.jepsen_like import reference
from tests.jepsen_like.reference import MS, TEST


def at(ms: int, kind: str, f: str, **more: Any) -> Event:
    return {
        "time": ms * MS,
        "type": kind,
        "f": f,
        "process": "observer",
        "key": None,
        "node": None,
        "value": None,
        **more,
    }


def numbered(*events: Event) -> list[Event]:
    return [event | {"index": index} for index, event in enumerate(sorted(events, key=lambda event: event["time"]))]


def op(begin: int, end: int, kind: str, process: int, node: str = "n1", f: str = "renew", **more: Any) -> list[Event]:
    base = {"process": process, "node": node, "key": "s"}
    return [at(begin, "invoke", f, **base), at(end, kind, f, **base, **more)]


# -- leaders -----------------------------------------------------------------------------------------------------------


def leads(ms: int, node: str, term: int, role: str = "leader") -> Event:
    return at(ms, "ok", "role", node=node, value={"term": term, "role": role})


def test_one_leader_per_term_is_fine() -> None:
    """A leader may be seen more than once, and its followers have the same term."""
    history = numbered(leads(1, "n1", 1), leads(2, "n1", 1), leads(3, "n2", 1, "follower"), leads(4, "n2", 2))
    verdict = leaders.check(history, TEST)
    assert (verdict.valid, verdict.stats["terms"], verdict.stats["highest_term"]) == (True, 2, 2)


def test_two_leaders_of_one_term_are_named() -> None:
    """The error names the events that show them."""
    verdict = leaders.check(numbered(leads(1, "n1", 7), leads(2, "n2", 8), leads(9, "n3", 7)), TEST)
    assert verdict.errors == ["term 7 has two leaders: n1 (event 0) and n3 (event 2)"]


def test_no_leader_seen_is_unknown() -> None:
    """Such a history proves nothing."""
    assert leaders.check([], TEST).valid == "unknown"


# -- nodes without a majority ------------------------------------------------------------------------------------------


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
        (op(6_000, 6_001, "ok", 1, f="get-local"), True),
        (op(6_000, 6_001, "ok", 1, node="n2"), True),
        (op(6_000, 6_001, "fail", 1), True),
        (op(1_100, 1_000 + LIMIT, "ok", 1), "not checked"),  # the lease may still run
        (op(900, 6_000, "ok", 1), True),  # asked before the loss: its answer was held up
        ([found(5_000), *op(6_000, 6_001, "ok", 1)], True),
        ([lost(2_000), *op(5_000, 5_001, "ok", 1)], False),  # said twice: it counts from the first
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
def test_a_node_without_majority_serves_nothing_beyond_its_lease(events: list[Event], valid: bool | str) -> None:
    """n1 loses the majority after one second. Operations are not checked while its lease may still run."""
    assert quorumless.check(numbered(lost(1_000), *events), TEST).valid == valid


@pytest.mark.parametrize(
    ("asked_ms", "kind", "more", "valid"),
    [
        (9_000, "info", {"error": "DEADLINE_PASSED"}, False),
        (9_000, "fail", {"error": "NO_QUORUM"}, True),
        (9_000, "info", {"error": "CALLER_LEFT"}, True),  # who leaves is told nothing
        (2_000, "info", {"error": "DEADLINE_PASSED"}, "not checked"),  # it could not know yet
    ],
)
def test_a_deaf_node_leaves_nobody_in_doubt(asked_ms: int, kind: str, more: dict[str, Any], valid: bool | str) -> None:
    """The node hears nobody after the first second.

    It knows that after two election timeouts, and must then refuse new operations.
    """
    deaf = at(1_000, "info", "deaf", node="n1", value=True)
    history = numbered(deaf, *op(asked_ms, asked_ms + 400, kind, 1, value={"reason": more["error"]}, **more))
    assert quorumless.check(history, TEST).valid == valid
    healed = at(8_500, "info", "deaf", node="n1", value=False)
    assert quorumless.check(numbered(healed, *history), TEST).valid == "not checked"


def test_how_fast_the_minority_refuses_is_told() -> None:
    """The checker always reports the time, but judges it only if the test has a limit."""
    history = numbered(lost(0), *op(5_000, 5_002, "fail", 1), *op(6_000, 6_040, "fail", 2), *op(1, 900, "fail", 3))
    verdict = quorumless.check(history, TEST)
    assert verdict.valid is True
    assert verdict.stats == {
        "answers_without_quorum": 2,
        "deaf": 0,
        "refusal_p50_ms": 2.0,
        "refusal_p99_ms": 40.0,
        "refusal_max_ms": 40.0,
    }
    assert quorumless.check(history, TEST | {"refusal_max_ms": 39}).valid is False
    assert quorumless.check(history, TEST | {"refusal_max_ms": 40}).valid is True


def test_where_every_node_had_its_majority_there_is_nothing_to_judge() -> None:
    """If no node ever lost its majority, the verdict is neither a failure nor a pass."""
    history = numbered(found(0), *op(1, 9_000, "ok", 1))
    assert quorumless.check(history, TEST).valid == "not checked"


# -- availability ------------------------------------------------------------------------------------------------------


def fault(ms: int, f: str = "fault", kind: str | None = "partition", **more: Any) -> Event:
    return at(ms, "info", f, process="nemesis", value={"kind": kind, "nodes": ["n1"], **more})


def test_gaps_and_recovery_are_told_fault_by_fault() -> None:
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
    (told,) = verdict.stats["faults"]
    assert told == {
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


def test_a_heal_ends_the_faults_of_its_kind_and_one_without_a_kind_all() -> None:
    """Several faults may be active at the same time."""
    history = numbered(
        fault(1), fault(2, kind="kill"), fault(3, "heal"), fault(4, kind="pause"), fault(5, "heal", None)
    )
    assert [(f.kind, f.begin // MS, (f.end or 0) // MS) for f in availability.faults(history)] == [
        ("partition", 1, 3),
        ("kill", 2, 5),
        ("pause", 4, 5),
    ]


def test_a_recovery_that_took_too_long_is_a_failure_where_the_test_says_so() -> None:
    """It is none if the test has no limit, or if the run ended before the limit."""
    slow = numbered(fault(1), fault(10, "heal"), *op(20, 2_000, "ok", 1))
    assert availability.check(slow, TEST).valid == "not checked"
    assert availability.check(slow, TEST | {"recovery_max_ms": 1_000}).valid is False
    assert availability.check(slow, TEST | {"recovery_max_ms": 1_990}).valid is True
    idle = numbered(fault(1), fault(10, "heal"), *op(1_900, 2_000, "ok", 1))
    assert availability.check(idle, TEST | {"recovery_max_ms": 1_000}).valid is True
    short = numbered(fault(1), fault(10, "heal"), *op(20, 500, "fail", 1))
    assert availability.check(short, TEST | {"recovery_max_ms": 1_000}).valid is True


# -- all together ------------------------------------------------------------------------------------------------------


def test_the_worst_verdict_wins() -> None:
    """False is worse than unknown, and unknown is worse than True.

    Without any verdict that counts, a run does not pass.
    """
    assert worst([True, "unknown", False]) is False
    assert worst([True, "unknown", True]) == "unknown"
    assert worst([True, True]) is True
    assert worst([True, "not checked"]) is True
    assert worst(["not checked"]) == worst([]) == "unknown"


def passed(*asked: Any) -> Valid:
    return worst(verdict.valid for verdict in check_all(*asked).values())


def test_a_checker_that_fails_is_unknown_and_the_others_still_run() -> None:
    """The verdict keeps the last line of the error, for whoever repairs the checker."""

    def broken(*_: Any) -> Verdict:
        raise KeyError("epoch")

    def fine(*_: Any) -> Verdict:
        return Verdict(True, "fine")

    verdicts = check_all([], TEST, None, {"broken": broken, "fine": fine})
    assert (verdicts["broken"].valid, verdicts["broken"].errors) == ("unknown", ["KeyError: 'epoch'"])
    assert verdicts["fine"].valid is True
    assert verdicts["broken"].stats["seconds"] >= 0


def test_all_checkers_pass_the_tiny_world() -> None:
    """Each checker also reports how long it took. Availability has no limits to be judged by, and there is no table."""
    run = reference.run(11, ops=400)
    verdicts = check_all(run.history, TEST, run.finals)
    expected = dict.fromkeys(CHECKERS, True) | dict.fromkeys(("availability", "shared_table", "eras"), "not checked")
    assert {name: verdict.valid for name, verdict in verdicts.items()} == expected
    assert all("seconds" in verdict.stats for verdict in verdicts.values())


def test_a_run_names_the_questions_it_can_answer() -> None:
    """If nobody observed the data path, the other checkers still give a verdict."""
    run = reference.run(12)
    history = [event for event in run.history if event["f"] not in ("owns", "packet")]
    assert passed(history, TEST, run.finals) == "unknown"
    names = [name for name in CHECKERS if name != "dual_owner"]
    assert passed(history, TEST | {"checkers": names}, run.finals) is True


def test_a_history_that_is_none_is_unknown() -> None:
    """A history that cannot be read proves nothing."""
    history = numbered(at(1, "ok", "get", process=1, key="s"))
    assert passed(history, TEST, {}) == "unknown"
    assert "index 0: process 1 completes what it never invoked" in check_all(history, TEST, {})["versions"].why
