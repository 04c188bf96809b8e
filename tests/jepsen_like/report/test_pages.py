"""Tests of the report of a run. For a damaged run, the report shows as much as possible."""

import builtins
import importlib.util
import json
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.checkers import audit_chain, availability
from jepsen_like.checkers.coverage import covered
from jepsen_like.checkers.verdict import ErrorKind, Verdict
from jepsen_like.commands import show
from jepsen_like.report import plots, write_report
from jepsen_like.report.material import natural, pair_leniently, read
from jepsen_like.report.places import Places
from tests.jepsen_like.runs_on_disk import Maker, failed, history, stopped_simulation, two_owners, write_run

pytestmark = pytest.mark.slow


@pytest.fixture
def one_picture(monkeypatch: pytest.MonkeyPatch) -> None:
    """Draw only one plot. All three would dominate the run time of tests that do not check them."""
    monkeypatch.setattr(plots, "PLOTS", {"rate.png": plots.PLOTS["rate.png"]})


def test_a_run_gets_all_its_pages_and_pictures(tmp_path: Path) -> None:
    """The page has the verdict, the parameters, pictures, links to all files, and the command that repeats the run."""
    run = write_run(tmp_path / "run", history(1, ops=200, sessions=6))
    write_report(run)
    text = (run / "index.html").read_text()
    assert '<div class="verdict pass" id="verdict">PASS</div>' in text
    assert "What is missing" not in text
    assert "--workload ownership --nemesis partition,kill" in text and "seed 42" in text
    for name in plots.PLOTS:
        assert (run / name).read_bytes().startswith(b"\x89PNG") and f'src="{name}"' in text
    for name in ("history.jsonl", "results.json", "test.json", "n1.log", "final/n2.json", "ownership.html"):
        assert f'href="{name}"' in text


@pytest.mark.usefixtures("no_pictures")
def test_a_failure_says_why_and_where(tmp_path: Path) -> None:
    """Each kind of error has one line with its true total, and examples with links to their moment and session."""
    events = two_owners()
    where = len(events) - 1
    errors = [f"s1: an epoch went back, event {where}, number {number}" for number in range(25)]
    results = failed("dual_owner", errors, total=335)
    results["checkers"] = {"leaders": Verdict(True, "leaders").as_dict(), **results["checkers"]}
    run = write_run(tmp_path / "run", events, results)
    write_report(run)
    text = (run / "index.html").read_text()
    link = f"ownership.html#t={events[where]['time'] / 1e9:.6f}&amp;session=s1"
    at_the_top, below = text.split("</section>")
    assert at_the_top.count(link) == 1
    in_sight, behind_a_click = below.split("<details>", 1)
    assert "335 &times; something is wrong" in in_sight and in_sight.count(link) == 2
    assert "23 more examples" in behind_a_click and behind_a_click.count(link) == 23
    assert "FAIL" in text and text.index("dual_owner</td>") < text.index("leaders</td>")


@pytest.mark.usefixtures("no_pictures")
def test_an_error_kind_is_shown_by_its_title(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The page and the terminal show the title, while results.json keeps the stored value."""
    events = two_owners()
    verdict = Verdict(False, "audit_chain", [ErrorKind(audit_chain.DIFFER, 3, ["n1 and n2 differ"])])
    checkers = {"audit_chain": verdict.as_dict()}
    results = {"valid": False, "events": len(events), "covered": covered([], {}, {}), "checkers": checkers}
    run = write_run(tmp_path / "run", events, results)
    write_report(run)
    show(results, run)
    assert "3 &times; the nodes have different audit trails" in (run / "index.html").read_text()
    assert "3 x the nodes have different audit trails" in capsys.readouterr().out
    assert "nodes tell different stories" in (run / "results.json").read_text()


@pytest.mark.usefixtures("no_pictures")
def test_the_picture_of_the_owners_comes_before_the_errors(tmp_path: Path) -> None:
    """A reader who opens the page of a failed run should not have to search for it."""
    run = write_run(tmp_path / "run", two_owners(), failed("dual_owner", ["s1: an epoch went back"]))
    write_report(run)
    text = (run / "index.html").read_text()
    assert 0 < text.index('href="ownership.html"') < text.index("an epoch went back")


@pytest.mark.usefixtures("no_pictures")
def test_what_was_not_checked_is_not_green(tmp_path: Path) -> None:
    """A checker without anything to check says so, and the page does not show PASS for it."""
    verdict = Verdict("not checked", "leaders", why="there was nothing to see").as_dict()
    run = write_run(tmp_path / "run", history(1, 4, 1), {"valid": True, "checkers": {"leaders": verdict}})
    write_report(run)
    row = (run / "index.html").read_text().split('<tr class="check">')[1]
    assert "not checked" in row and "there was nothing to see" in row and "PASS" not in row


@pytest.mark.usefixtures("no_pictures")
def test_without_results_nothing_is_claimed(tmp_path: Path) -> None:
    """The verdict of a run that was never judged is unknown, and the page says what is missing."""
    run = write_run(tmp_path / "run", history(1, ops=20, sessions=2))
    (run / "results.json").unlink()
    write_report(run)
    text = (run / "index.html").read_text()
    assert 'id="verdict">UNKNOWN' in text and "results.json is missing" in text


def test_an_invalid_verdict_counts_as_unknown(tmp_path: Path) -> None:
    """Only true and false are verdicts. Any other value is not a pass."""
    for place, valid in enumerate(("yes", None, [], 1, 0)):
        verdict = {"valid": valid, "kinds": [], "stats": {}}
        results = {"valid": valid, "checkers": {"x": verdict}}
        found = read(write_run(tmp_path / f"run{place}", history(1, ops=4, sessions=1), results))
        assert found.valid == "unknown" and found.checks[0].valid == "unknown"


def damaged(run: Path, kind: str) -> str:
    """Damage a run, and return what the page must say about it."""
    path = run / "history.jsonl"
    lines = path.read_bytes().splitlines(keepends=True)
    if kind == "torn":
        path.write_bytes(b"".join(lines)[:-5])
        return "torn line"
    if kind == "garbage":
        path.write_bytes(b"".join([*lines[:10], b"\xff not json\n", *lines[10:]]))
        return "was read up to event 10"
    if kind == "fields":
        path.write_bytes(b"".join([*lines[:10], b'{"f": 3}\n', b'{"time": -4, "type": "ok"}\n', *lines[10:]]))
        return "2 lines without time, type, f or process"
    if kind == "no history":
        path.unlink()
        return "history.jsonl is missing"
    if kind == "test":
        (run / "test.json").write_text("[1, 2")
        return "test.json cannot be read"
    if kind == "results":
        (run / "results.json").write_text("[]")
        return "results.json cannot be read: not an object"
    (run / "final" / "n2.json").write_bytes(b"\x00\xff")
    return "n2.json cannot be read"


@pytest.mark.usefixtures("one_picture")
@pytest.mark.parametrize("kind", ["torn", "garbage", "fields", "no history", "test", "results", "final"])
def test_what_is_damaged_is_named_and_the_rest_is_shown(tmp_path: Path, kind: str) -> None:
    """Both pages exist, and say what could not be read."""
    run = write_run(tmp_path / "run", history(1, ops=40, sessions=3))
    said = damaged(run, kind)
    write_report(run)
    assert said in (run / "index.html").read_text() and (run / "ownership.html").exists()


def test_an_empty_directory_has_a_report(tmp_path: Path) -> None:
    """A run that ended immediately has left no files, and the page says so."""
    write_report(tmp_path)
    text = (tmp_path / "index.html").read_text()
    for name in ("history.jsonl is missing", "test.json is missing", "results.json is missing", "final/ is empty"):
        assert name in text


def odd(events: list[dict[str, Any]], value: Any) -> list[dict[str, Any]]:
    return [{**event, "value": value, "node": value, "key": value} for event in events]


@pytest.mark.usefixtures("one_picture")
@pytest.mark.parametrize("value", [None, 7, "x", [1], {"a": {}}, {"from": "x", "nodes": 3, "kind": []}, True, 1e300])
def test_events_with_odd_values_do_not_stop_a_report(tmp_path: Path, value: Any) -> None:
    """There may be any value in place of a session, a node or a fault."""
    run = write_run(tmp_path / "run", odd(history(2, ops=40, sessions=2), value))
    write_report(run)
    assert (run / "index.html").exists()


@pytest.mark.usefixtures("one_picture")
def test_a_second_report_replaces_the_first(tmp_path: Path) -> None:
    """After an old run is analyzed again, nothing of its previous pages is left."""
    run = write_run(tmp_path / "run", history(1, ops=10, sessions=2))
    write_report(run)
    (run / "results.json").write_text(json.dumps({"valid": False, "checkers": {}}))
    write_report(run)
    assert 'id="verdict">FAIL' in (run / "index.html").read_text()
    assert not [path for path in run.iterdir() if path.name.startswith(".")]


def test_without_matplotlib_the_page_says_how_to_get_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Only the pictures need matplotlib."""
    found = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name, *more: None if "matplot" in name else found(name))
    load = builtins.__import__

    def refuse(name: str, *more: Any, **named: Any) -> Any:
        assert not name.startswith("matplotlib")
        return load(name, *more, **named)

    monkeypatch.setattr(builtins, "__import__", refuse)
    run = write_run(tmp_path / "run", history(1, ops=10, sessions=2))
    write_report(run)
    text = (run / "index.html").read_text()
    for name in plots.PLOTS:
        assert f"{name}: matplotlib is not installed; install it with: pip install" in text
    assert "<img" not in text and not list(run.glob("*.png"))


def test_a_plot_that_fails_affects_nothing_else(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The page says that the picture could not be drawn."""
    monkeypatch.setitem(plots.PLOTS, "rate.png", lambda axes, material: [][0])
    run = write_run(tmp_path / "run", history(1, ops=10, sessions=2))
    write_report(run)
    assert "rate.png: could not be drawn: IndexError" in (run / "index.html").read_text()


def test_quantiles_are_values_that_were_measured() -> None:
    """A quantile is the smallest value that is at least as great as this share of all values."""
    ordered = [float(number) for number in range(1, 101)]
    assert [plots.quantile(ordered, q) for q in plots.QUANTILES] == [50.0, 95.0, 99.0, 100.0]
    assert [plots.quantile([3.0], q) for q in plots.QUANTILES] == [3.0] * 4


def test_rates_count_every_answer_once(tmp_path: Path) -> None:
    """Over all windows, the answers per second add up to the answers."""
    found = read(write_run(tmp_path / "run", history(4, ops=300, sessions=5)))
    end_s = found.end_ns / 1e9
    width = plots.window_s(end_s)
    for outcome, line in plots.rates(found.ops, end_s).items():
        assert round(sum(rate for _, rate in line) * width) == sum(op.type == outcome for op in found.ops)
    assert len(plots.points(found.ops)) == 300


def test_latencies_fall_into_the_window_of_their_request(tmp_path: Path) -> None:
    """A window has one value for each quantile, or none if there was no request in that time."""
    slow = [
        plots.Point(0.1, 5.0, "get", "ok"),
        plots.Point(0.2, 9.0, "get", "ok"),
        plots.Point(3.1, 1.0, "get", "ok"),
    ]
    found = plots.quantiles(slow, 4.0)
    assert found[1.0] == [(0.25, 9.0), (3.25, 1.0)] and found[0.5] == [(0.25, 5.0), (3.25, 1.0)]


def test_ops_are_paired_where_a_checker_would_refuse() -> None:
    """A completion without an invoke is ignored. An operation stays open if its process starts another one."""
    events = [
        {"time": 1, "type": "ok", "process": 1, "f": "get"},
        {"time": 2, "type": "invoke", "process": 1, "f": "get"},
        {"time": 3, "type": "invoke", "process": 1, "f": "renew"},
        {"time": 4, "type": "ok", "process": 1, "f": "renew"},
    ]
    assert [(op.f, op.ret) for op in pair_leniently(events)] == [("get", None), ("renew", 3)]


def test_an_error_is_located_at_its_events() -> None:
    """The link leads to the session of the first event that has one, and to the time of all events."""
    samples = ((1, None), (4, "s2"), (6, "s3"), (9, "s2"))
    places = Places({"index": n, "f": "get", "key": key, "time": n * 10} for n, key in samples)
    place = places.find("s2: x (events 1 to 4, ok) before event 6 and (epoch 3, event 9, 1.0 s)")
    assert place is not None and place == ("s2", 40, 90)
    assert places.find("nobody left a trail") is None and places.find("event 77") is None


def test_a_simulation_error_is_located_too() -> None:
    """A simulation stops immediately and names no events.

    The history gives the time, and the error message names the session.
    """
    said = "s1-0 is owned by n1 (epoch 1) and n3 (epoch 2) at 9"
    events = [{"index": 0, "f": "get", "key": key, "time": 5} for key in ("s1", "s1-0")]
    events.append(
        {"index": 2, "f": "violation", "key": None, "time": 9, "value": {"kind": "dual_owner", "detail": said}}
    )
    assert Places(events).find(said) == ("s1-0", 9, 9)
    assert Places(events[:2]).find(said) is None


def test_sessions_are_sorted_naturally() -> None:
    """The session s9 comes before s10."""
    assert sorted(["s10", "s9", "a", "s9b"], key=natural) == ["a", "s9", "s9b", "s10"]


@pytest.mark.usefixtures("no_pictures")
def test_the_figures_of_a_checker_are_described_in_words(tmp_path: Path) -> None:
    """A zero figure is left out, and a figure from a new checker is shown under its name."""
    stats = {"answers_without_quorum": 1_200, "deaf": 0, "refusal_max_ms": 2.5, "new_thing": 3, "seconds": 0.1}
    results = {"valid": True, "checkers": {"quorumless": Verdict(True, "quorumless", stats=stats).as_dict()}}
    write_report(run := write_run(tmp_path / "run", history(1, ops=5, sessions=1), results))
    said = "Refusals by a node without a majority: 1,200. Slowest refusal: 2.5 ms. New thing: 3."
    assert f'<div class="stats">{said}</div>' in (run / "index.html").read_text()


@pytest.mark.usefixtures("no_pictures")
def test_both_pages_name_the_sides_of_a_partition(tmp_path: Path) -> None:
    maker = Maker(1)
    pairs = [["n1", "n2"], ["n2", "n1"], ["n2", "n3"], ["n3", "n2"]]
    value = {"kind": "partition", "nodes": ["n1", "n2", "n3"], "detail": {"pairs": pairs}}
    maker.tell("info", "fault", "nemesis", value=value)
    results = {"valid": True, "checkers": {"availability": availability.check(maker.events, {}).as_dict()}}
    write_report(run := write_run(tmp_path / "run", maker.events, results))
    assert all("n2 | n1 n3" in (run / name).read_text() for name in ("index.html", "ownership.html"))


@pytest.mark.usefixtures("no_pictures")
def test_a_simulation_with_two_owners_shows_seconds_and_no_pass_of_that_checker(tmp_path: Path) -> None:
    write_report(run := stopped_simulation(tmp_path / "run", "s1 is owned by n3 and n2 at 4550275178"))
    text = (run / "index.html").read_text()
    assert "n3 and n2 at 4.550275 s" in text
    assert "itself detected two owners" in text and "PASS" not in text
