"""Tests of all checkers together."""

from typing import Any

import pytest

from jepsen_like.checkers.compose import CHECKERS, check_all
from jepsen_like.checkers.verdict import Valid, Verdict, worst
from tests.jepsen_like import reference
from tests.jepsen_like.checkers.short_histories import at, numbered
from tests.jepsen_like.reference import TEST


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
    """The verdict keeps the last line of the error, to help fix the checker."""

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
    of_hosts = ("handles", "host_rules", "races", "handle_values", "handle_writes", "ends", "listings", "lifetimes")
    of_hosts += ("rebinds",)
    unchecked = ("availability", "shared_table", "eras", "attach_rules", "lost_owners", "failovers", *of_hosts)
    expected = dict.fromkeys(CHECKERS, True) | dict.fromkeys(unchecked, "not checked")
    assert {name: verdict.valid for name, verdict in verdicts.items()} == expected
    assert all("seconds" in verdict.stats for verdict in verdicts.values())


@pytest.mark.parametrize("name", CHECKERS)
def test_no_checker_passes_a_run_in_which_nothing_happened(name: str) -> None:
    test = TEST | {"records_losses": True, "callers_in_process": True, "recovery_max_ms": 1_000}
    verdict = CHECKERS[name]([], test, {})
    assert verdict.valid in ("not checked", "unknown") and verdict.why
    assert verdict.stats["compared"] == 0


def test_a_run_names_the_questions_it_can_answer() -> None:
    """If the data path was not observed, the other checkers still give a verdict."""
    run = reference.run(12)
    history = [event for event in run.history if event["f"] not in ("owns", "packet")]
    assert passed(history, TEST, run.finals) == "unknown"
    names = [name for name in CHECKERS if name != "dual_owner"]
    assert passed(history, TEST | {"checkers": names}, run.finals) is True


def test_an_unreadable_history_is_unknown() -> None:
    """A history that cannot be read proves nothing."""
    history = numbered(at(1, "ok", "get", process=1, key="s"))
    assert passed(history, TEST, {}) == "unknown"
    assert "index 0: process 1 completes what it never invoked" in check_all(history, TEST, {})["versions"].why
