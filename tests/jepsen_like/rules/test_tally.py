"""Tests of the table of rules, on openings whose scenes are made up."""

import asyncio
import json

import pytest
from click.testing import CliRunner

from jepsen_like import store
from jepsen_like.checkers import acknowledged, compose
from jepsen_like.checkers.verdict import ErrorKind, Verdict
from jepsen_like.cli import main
from jepsen_like.opening import scenes
from jepsen_like.opening.scenes import Missed, Scene, Turn
from jepsen_like.report import write_report
from jepsen_like.rules import tally
from jepsen_like.rules.rule import Rule
from jepsen_like.rules.store import NO_EFFECT, REPLAY, STORE_FINDINGS, STORE_RULES
from raftstore import Reason, Unavailable
from tests.jepsen_like.runs_on_disk import history, write_run

ONE = Rule("one", "The first rule holds.")
TWO = Rule("two", "The second rule holds.")


async def opening_of(*all_scenes, why_not=lambda scene: "", settle=None):
    """Play these scenes, and return the events."""
    events = []

    def record(f, value):
        event = {"time": 0, "type": "info", "process": tally.PROCESS, "f": f, "value": value, "key": None, "node": None}
        events.append({**event, "index": len(events)})

    async def is_settled():
        pass

    chosen, left_out = scenes.select(all_scenes, why_not)
    scenes.announce(chosen, left_out, record)
    await scenes.play(chosen, None, settle or is_settled, record)
    return events


def table(events, rules=(ONE, TWO), findings=(), others=()):
    verdict = tally.verdict(events, rules, findings, others)
    return verdict, {row.name: row for row in tally.rows_of(verdict)}


async def keeps_one(stage, take):
    take.judge(ONE, True, "")
    take.judge(ONE, True, "")


async def keeps_two(stage, take):
    take.judge(TWO, True, "")


async def test_scenes_are_played_by_their_turns():
    events = await opening_of(
        *(Scene(keeps_two, [TWO], turn=turn, place=turn.name) for turn in reversed(Turn)),
    )
    played = [event["value"]["scene"] for event in events if event["f"] == "scene"]
    assert played == [f"keeps_two ({name})" for name in ("FIRST", "SHARED", "ALONE", "LAST")]


async def test_the_last_scene_is_played_after_an_error():
    async def fails():
        raise RuntimeError("n1 exited")

    events = []
    last = Scene(keeps_two, [TWO], turn=Turn.LAST)
    with pytest.raises(RuntimeError, match="n1 exited"):
        await scenes.play([Scene(keeps_one, [ONE]), last], None, fails, lambda f, value: events.append((f, value)))
    assert [value["rule"] for f, value in events if f == "trial"] == ["two"]


async def test_rules_that_were_tried_have_held():
    verdict, rows = table(await opening_of(Scene(keeps_one, [ONE]), Scene(keeps_two, [TWO], turn=Turn.ALONE)))
    assert verdict.valid is True
    assert [(row.tried, row.result) for row in rows.values()] == [(2, "held"), (1, "held")]
    assert list(tally.lines(list(rows.values())))[1] == "one   The first rule holds.       2  held"


async def test_a_failure_shows_the_calls_of_its_session_with_the_faults():
    shown = scenes.STEPS_SHOWN + scenes.CHANGES_SHOWN

    async def breaks_one(stage, take):
        take.step("fault: n1 cut off")
        for number in range(shown + 5):
            take.step(f"call {number}", about="alice")
            take.step("another call", about="bob")
        take.judge(ONE, False, "n1 accepted it", about="alice")
        pytest.fail("the scene went on after its failure")

    verdict, rows = table(await opening_of(Scene(breaks_one, [ONE]), Scene(keeps_two, [TWO])))
    [(title, total, [example])] = verdict.kinds
    assert (verdict.valid, total, rows["one"].result, rows["two"].result) == (False, 1, "BROKEN", "held")
    assert ONE.text in title
    first, fault, *calls = example.splitlines()
    assert (first, fault.partition(" s  ")[2]) == ("n1 accepted it", "fault: n1 cut off")
    assert [call.partition(" s  ")[2] for call in calls] == [f"call {n}" for n in range(5, shown + 5)]


async def test_a_later_scene_shows_the_calls_of_an_earlier_one():
    async def calls(stage, take):
        take.step("detach alice", about="alice")
        take.judge(ONE, True, "")

    async def audits(stage, take):
        take.judge(TWO, False, "it has no event", about="alice")

    verdict, _ = table(await opening_of(Scene(calls, [ONE]), Scene(audits, [TWO], turn=Turn.ALONE)))
    assert "detach alice" in verdict.errors[0]


@pytest.mark.parametrize("slowness", [Missed("too late"), TimeoutError(), Unavailable(Reason.NO_QUORUM, "no leader")])
async def test_a_scene_that_has_missed_is_repeated(slowness):
    misses = iter([slowness] * (scenes.TAKES_MAX - 1))

    async def slow(stage, take):
        if miss := next(misses, None):
            raise miss
        take.judge(ONE, True, "")

    verdict, rows = table(await opening_of(Scene(slow, [ONE])), rules=[ONE])
    assert (verdict.valid, rows["one"].tried) == (True, 1)


async def test_a_scene_that_has_missed_beside_others_is_repeated_alone():
    busy = set()

    async def shy(stage, take):
        await asyncio.sleep(0.01)
        if busy:
            raise Missed("the machine is busy")
        take.judge(ONE, True, "")

    async def long(stage, take):
        busy.add(take)
        await asyncio.sleep(60)
        busy.clear()
        take.judge(TWO, True, "")

    verdict, _ = table(await opening_of(Scene(shy, [ONE]), Scene(long, [TWO])))
    assert verdict.valid is True


async def test_a_scene_that_always_misses_makes_the_run_unknown_despite_other_trials():
    async def misses(stage, take):
        take.judge(ONE, True, "")
        raise Missed("the requests never overlapped")

    verdict, rows = table(await opening_of(Scene(misses, [ONE]), Scene(keeps_one, [ONE])), rules=[ONE])
    assert (verdict.valid, rows["one"].result) == ("unknown", "unknown")
    assert "the requests never overlapped" in rows["one"].why


async def test_a_scene_that_never_judges_its_rule_makes_the_run_unknown():
    verdict, rows = table(await opening_of(Scene(keeps_one, [ONE, TWO])))
    assert (verdict.valid, rows["two"].result, rows["two"].why) == ("unknown", "unknown", tally.NO_OCCASION)


async def test_an_opening_that_was_cut_short_is_unknown():
    events = await opening_of(Scene(keeps_one, [ONE]), Scene(keeps_two, [TWO], turn=Turn.ALONE))
    verdict, rows = table(events[:-1])
    assert (verdict.valid, rows["one"].result, rows["two"].result) == ("unknown", "held", "unknown")


async def test_a_rule_whose_fault_was_not_requested_does_not_change_the_verdict():
    all_scenes = Scene(keeps_one, [ONE]), Scene(keeps_two, [TWO, ONE], ["disk"])
    verdict, rows = table(await opening_of(*all_scenes, why_not=lambda scene: " ".join(scene.needs)))
    assert verdict.valid is True
    assert (rows["one"].result, rows["two"].result, rows["two"].why) == ("held", "not checked", "disk")


async def test_one_broken_rule_does_not_hide_another():
    async def breaks_both(stage, take):
        async def breaks(rule):
            take.judge(rule, False, "no")

        async def misses():
            raise Missed("late")

        await scenes.together(misses(), breaks(ONE), breaks(TWO))

    _, rows = table(await opening_of(Scene(breaks_both, [ONE, TWO])))
    assert [(row.tried, row.result) for row in rows.values()] == [(1, "BROKEN"), (1, "BROKEN")]


async def test_a_mistake_in_a_scene_is_no_miss():
    async def crashes(stage, take):
        async def misses():
            raise Missed("late")

        async def fails():
            raise KeyError("owner")

        await scenes.together(misses(), fails())

    with pytest.raises(KeyError):
        await opening_of(Scene(crashes, [ONE]))


def test_a_checker_breaks_the_rule_of_its_error_even_without_an_opening():
    found = Verdict(False, acknowledged.NAME, [ErrorKind(acknowledged.REFUSED, 1, ["s1"])])
    verdict, rows = table([], STORE_RULES, STORE_FINDINGS, [found])
    assert [row.name for row in rows.values() if row.result == "BROKEN"] == [NO_EFFECT.name]
    summary, _heading, broken = tally.lines(list(rows.values()))
    assert verdict.valid is False and tally.NO_OPENING in summary
    assert broken.startswith(NO_EFFECT.name) and broken.endswith(f"BROKEN: found by {acknowledged.NAME}")


def test_each_finding_names_a_checker():
    assert {finding.checker for finding in STORE_FINDINGS} <= set(compose.CHECKERS)


@pytest.mark.usefixtures("no_pictures")
def test_a_stored_run_without_an_opening_has_no_verdict_on_the_rules(tmp_path):
    run = write_run(tmp_path / "run", history(1, ops=0, sessions=1))
    store.judge(run)
    output = CliRunner().invoke(main, ["analyze", str(run)]).output
    assert json.loads((run / "results.json").read_text())["checkers"]["rules"]["valid"] == "not checked"
    assert tally.NO_OPENING in output.splitlines()[-3]


@pytest.mark.usefixtures("no_pictures")
async def test_a_stored_run_is_not_asked_for_rules_that_came_after_it(tmp_path, monkeypatch):
    run = write_run(tmp_path / "run", await opening_of(Scene(keeps_one, [ONE])))
    for rules in ([ONE], [ONE, TWO]):
        monkeypatch.setattr(store, "STORE_RULES", rules)
        assert store.judge(run)["checkers"]["rules"]["valid"] is True
    (run / "results.json").unlink()
    assert store.judge(run)["checkers"]["rules"]["valid"] == "unknown"


@pytest.mark.usefixtures("no_pictures")
async def test_the_report_has_the_table_with_the_calls_as_text(tmp_path):
    async def replays(stage, take):
        take.step("reattach <b>alice</b>")
        take.judge(REPLAY, False, "it was accepted")

    run = write_run(tmp_path / "run", await opening_of(Scene(replays, [REPLAY])))
    assert store.judge(run)["valid"] is False
    write_report(run)
    page = (run / "index.html").read_text()
    assert page.count('<tr class="rule">') == len(STORE_RULES)
    assert f'{REPLAY.text}</td><td class="number">1</td><td><span class="word fail">BROKEN' in page
    assert "reattach &lt;b&gt;alice&lt;/b&gt;</pre>" in page
