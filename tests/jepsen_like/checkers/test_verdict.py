"""Tests of what a verdict shows: the worst errors with their totals, and what the run covered."""

from pathlib import Path
from typing import Any

import pytest

from jepsen_like import store
from jepsen_like.checkers import acknowledged, linearizable, versions
from jepsen_like.checkers.compose import check_all
from jepsen_like.checkers.coverage import covered, lines
from jepsen_like.checkers.trail import is_transition, op_id
from jepsen_like.checkers.verdict import EXAMPLES_MAX, LOOKED, Comparisons, Errors, joined
from jepsen_like.cluster.stock_cluster import StockProgram
from jepsen_like.commands import FAIL, UNKNOWN, show
from jepsen_like.history import pair
from jepsen_like.report import write_report
from tests.jepsen_like import reference
from tests.jepsen_like.checkers.damage import answers, copied
from tests.jepsen_like.reference import TEST, Run
from tests.jepsen_like.runs_on_disk import history, write_run

OLD_ANSWERS = 335


def ruined() -> Run:
    """A run in which a node lost acknowledged changes, after hundreds of less severe errors."""
    run = copied(reference.run(21, ops=300))
    newest = max(answers(run, "ok", "get"), key=lambda event: event["value"]["state_version"])
    key = newest["key"]
    oldest = next(event["value"] for event in answers(run, "ok", "create") if event["key"] == key)
    time = run.history[-1]["time"]
    for process in range(10_000, 10_000 + OLD_ANSWERS):
        event = {"time": time, "process": process, "f": "get", "key": key, "node": "n1"}
        run.history.append(event | {"index": len(run.history), "type": "invoke", "value": {}})
        run.history.append(event | {"index": len(run.history), "type": "ok", "value": oldest})
    run.finals["n3"]["sessions"] = []
    return run


def test_the_worst_error_is_shown_however_many_lesser_ones_there_are() -> None:
    """A few errors of each kind are kept, the worst kind first, and all are counted."""
    run = ruined()
    verdict = versions.check(run.history, TEST, run.finals)
    assert "n3 ended with version 0" in verdict.errors[0]
    totals = {kind.what: kind.total for kind in verdict.kinds}
    assert list(totals) == [versions.LOST, versions.WENT_BACK]
    assert totals[versions.LOST] == len(run.finals["n1"]["sessions"])
    assert totals[versions.WENT_BACK] == OLD_ANSWERS
    assert all(len(kind.examples) == min(kind.total, EXAMPLES_MAX) for kind in verdict.kinds)


def test_the_console_shows_the_worst_error_and_true_totals(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It shows how many errors of each kind there are, not how many were kept."""
    run = ruined()
    verdicts = {"versions": versions.check(run.history, TEST, run.finals)}
    checkers = {name: verdict.as_dict() for name, verdict in verdicts.items()}
    results = {"valid": False, "events": 9, "covered": covered(run.history, run.finals, {}), "checkers": checkers}
    assert show(results, tmp_path) == FAIL
    said = capsys.readouterr().out
    assert f"{OLD_ANSWERS} x {versions.WENT_BACK}" in said
    assert said.index("n3 ended with") < said.index(versions.WENT_BACK)


def test_an_error_of_a_kind_that_the_checker_did_not_name_is_a_mistake() -> None:
    """Its severity relative to the others would be unknown."""
    with pytest.raises(KeyError):
        Errors("bad").add("worse", "text")


def test_a_linearizability_error_is_described_in_words() -> None:
    """The error describes the answer and the last state that can be explained, without Python objects."""
    run = reference.run(5, ops=200, sessions=10)
    get = next(event for event in answers(run, "ok", "get") if event["value"]["state_version"] > 2)
    get["value"] = get["value"] | {"epoch": 99}
    (error,) = linearizable.check(run.history, TEST).errors
    assert f"which returned version {get['value']['state_version']} (epoch 99, " in error
    assert not any(sign in error for sign in ("{", "'", "None"))


# -- what a checker compared -------------------------------------------------------------------------------------------


def looked_for(*kinds: str) -> Comparisons:
    errors = Comparisons("a clock stopped", "a disk lied", "a node slept")
    errors.extend((kind, LOOKED) for kind in kinds)
    return errors


def test_a_checker_that_compared_nothing_is_not_checked() -> None:
    verdict = looked_for().verdict("c", {}, not_checked="nothing ran")
    assert (verdict.valid, verdict.why, verdict.stats["compared"]) == ("not checked", "nothing ran", 0)
    assert looked_for().verdict("c", {}).valid == "not checked"


def test_a_pass_names_the_kinds_for_which_nothing_was_compared() -> None:
    verdict = looked_for("a disk lied", "a disk lied").verdict("c", {}, not_checked="nothing ran")
    assert (verdict.valid, verdict.stats["compared"]) == (True, 2)
    assert verdict.why == "not checked whether a clock stopped, or whether a node slept"


def test_an_error_counts_even_if_its_comparison_did_not() -> None:
    errors = looked_for()
    errors.extend([("a disk lied", "twice")], "n1: ")
    assert errors.verdict("c", {}).errors == ["n1: twice"]


def test_the_comparisons_of_several_eras_add_up() -> None:
    eras = [looked_for("a clock stopped", "a disk lied"), looked_for("a disk lied"), looked_for()]
    verdict = joined([errors.verdict("c", {}) for errors in eras])
    assert (verdict.valid, verdict.why) == (True, "not checked whether a node slept")
    assert verdict.stats["compared_by_kind"] == {"a clock stopped": 1, "a disk lied": 2, "a node slept": 0}


# -- what a run covered ------------------------------------------------------------------------------------------------


@pytest.mark.usefixtures("no_pictures")
def test_a_verdict_comes_with_what_the_run_covered(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The console and the page show the outcomes of operations, the faults, and the changes of owners."""
    run = write_run(tmp_path / "run", reference.run(11).history)
    for node, final in reference.run(11).finals.items():
        store.write_json(run / "final" / f"{node}.json", final)
    results = store.judge(run)
    write_report(run)
    show(results, run)
    said, page = capsys.readouterr().out, (run / "index.html").read_text()
    for line in lines(results["covered"]):
        assert line in said and line in page


def test_coverage_counts_what_happened() -> None:
    """The numbers match those that the run itself counted."""
    run = reference.run(12, ops=400)
    found = covered(run.history, run.finals, check_all(run.history, TEST, run.finals))
    clients = [event for event in run.history if isinstance(event["process"], int)]
    outcomes = {kind: sum(event["type"] == kind for event in clients) for kind in ("ok", "fail", "info")}
    assert (found["ok"], found["refused"], found["unknown"]) == tuple(outcomes.values())
    cuts = [event for event in run.history if event["f"] == "fault" and event["value"].get("effective")]
    assert found["faults"] == {"partition": len(cuts)}
    changes = [session["epoch"] - 1 for session in run.finals["n1"]["sessions"]]
    assert found["owner_changes"] == sum(changes) > 0
    assert (found["sessions"], found["sessions_moved"]) == (len(changes), sum(map(bool, changes)))


@pytest.mark.parametrize("know_ids", [True, False])
def test_unknown_outcomes_that_happened_after_all_are_counted(know_ids: bool) -> None:
    """They are found by their ids, or without ids by what they asked for."""
    with_ids = reference.run(3, ops=600)  # the same run, except for the ids
    unknown = [op for op in pair(with_ids.history) if op.type == "info"]
    changes = {op_id(event) for event in with_ids.finals["n1"]["events"] if is_transition(event)}
    run = reference.run(3, ops=600, know_ids=know_ids)
    verdict = acknowledged.check(run.history, TEST, run.finals)
    assert verdict.stats["unknown_happened"] == sum(bool(changes & set(op.op_ids)) for op in unknown) > 0


# -- what a verdict does not rest on -----------------------------------------------------------------------------------


@pytest.mark.usefixtures("no_pictures")
def test_the_verdict_on_the_stock_library_says_that_its_reads_may_be_stale(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The console and the page both say so next to the verdict."""
    run = write_run(tmp_path / "run", reference.run(11).history)
    checkers = ["linearizable", "versions", "dual_owner"]
    store.write_json(run / "test.json", {**StockProgram().parameters(), "checkers": checkers})
    show(store.judge(run), run)
    write_report(run)
    said, rows = capsys.readouterr().out, (run / "index.html").read_text().split('<tr class="check">')[1:]
    assert said.count("the node's own copy") == 2
    assert sorted("own copy" in row for row in rows) == [False, True, True]


def test_a_passing_run_ends_with_its_checks_and_its_report(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    run = write_run(tmp_path / "run", history(1, ops=20, sessions=2))
    store.write_json(run / "test.json", {"checkers": ["availability", "leaders", "handles", "eras"]})
    assert show(store.judge(run), run) == 0
    said = capsys.readouterr().out
    assert any(line.endswith(" ok") for line in said.splitlines()) and " refused" in said and " fail" not in said
    [unchecked] = [line for line in said.splitlines() if "not checked" in line.lower()]
    assert "handles" in unchecked and "eras" in unchecked
    assert said.splitlines()[-2] == f"  Report: {run / 'index.html'}"


def test_a_torn_history_is_reported_and_never_passes(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """There is no way to know what the missing end would have shown."""
    run = write_run(tmp_path / "run", history(1, ops=20, sessions=2))
    store.write_json(run / "test.json", {"checkers": ["availability", "leaders"]})
    assert store.judge(run)["valid"] is True
    path = run / "history.jsonl"
    path.write_bytes(path.read_bytes()[:-5])
    assert show(store.judge(run), run) == UNKNOWN
    said = capsys.readouterr().out
    assert "torn line" in said and "PASS" not in said


def test_broken_promises_of_a_torn_history_still_count(tmp_path: Path) -> None:
    """An error that was seen stays an error, whatever came after it."""
    run = write_run(tmp_path / "run", two_leaders())
    path = run / "history.jsonl"
    path.write_bytes(path.read_bytes()[:-5])
    store.write_json(run / "test.json", {"checkers": ["leaders"]})
    assert store.judge(run)["valid"] is False


def two_leaders() -> list[dict[str, Any]]:
    event = {"type": "info", "process": "observer", "f": "role", "value": {"term": 1, "role": "leader"}}
    return [event | {"index": index, "time": index, "node": f"n{index}"} for index in range(3)]
