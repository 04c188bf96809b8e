"""The report of a run that broke a rule in its opening leads to the calls that broke it."""

from contextlib import closing
from functools import partial
from unittest.mock import AsyncMock

import pytest

from jepsen_like import store
from jepsen_like.history import OPENING, Reader
from jepsen_like.load import Recorder
from jepsen_like.opening.scenes import CHANGES_SHOWN, STEPS_SHOWN, Broken, Call, Scene, Take
from jepsen_like.opening.store import script
from jepsen_like.report import write_report
from jepsen_like.rules.store import REPLAY
from jepsen_like.runner import Plan, Run
from tests.jepsen_like.runs_on_disk import write_run
from tests.support import browser as browsers

SESSION = {"owner": "n1", "epoch": 1, "state_version": 2, "state": "ATTACHED"}


@pytest.fixture
def run(tmp_path):
    events = []

    def record(f, value):
        event = {"type": "info", "process": OPENING, "f": f, "value": value, "key": None, "node": None}
        events.append({**event, "index": len(events), "time": len(events) * 1_000_000})

    take = Take("replays", record)
    take.step("create opening-1", "opening-1", call=Call("create", "n1", "ok", SESSION))
    take.step("the first use of the nonce", "opening-2", call=Call("reattach", "n1", "ok", SESSION))
    take.step("fault: n1 cut off")
    for number in range(CHANGES_SHOWN):
        take.step(f"a refusal, number {number}", "opening-2", call=Call("failover", "n2", "fail"))
    for number in range(2 * STEPS_SHOWN):
        take.step(f"a read, number {number}", "opening-2", call=Call("get", "n1", "ok", SESSION))
    take.step("the replay", "opening-2", call=Call("reattach", "n1", "ok", SESSION | {"state_version": 3}))
    with pytest.raises(Broken):
        take.judge(REPLAY, False, "it was accepted", "opening-2")
    return judged(write_run(tmp_path / "run", events))


def judged(run):
    store.judge(run)
    write_report(run, with_plots=False)
    return run


def test_the_report_opens_with_the_broken_rule_and_all_changes_of_its_session(run):
    top = (run / "index.html").read_text().partition('<table id="rules">')[0]
    assert f"The rule replay is broken: {REPLAY.text}" in top
    assert top.index("the first use of the nonce") < top.index("n1 cut off") < top.index("the replay")
    assert top.count("a read") == STEPS_SHOWN - 1


@pytest.mark.real_clock
@pytest.mark.skipif(browsers.path() is None, reason=browsers.MISSING)
def test_its_link_leads_to_the_calls_in_the_opening(run):
    with browsers.browser() as page:
        page.open((run / "index.html").as_uri())
        link = "document.querySelector('#failures li a')"
        assert page.ask(f"{link}.getBoundingClientRect().bottom") < 300
        page.open(page.ask(f"{link}.href"))
        assert "session opening-2" in page.text("#detail") and "it was accepted" in page.text("#detail")
        assert page.ask("visible[0].steps.map(sayStep).some((said) => said.startsWith('the replay'))")
        assert page.ask("[visible.map((lane) => lane.id), $('next-bad').disabled]") == [
            ["opening-2", "opening-1"],
            False,
        ]
        assert page.problems == []


@pytest.mark.real_clock
@pytest.mark.skipif(browsers.path() is None, reason=browsers.MISSING)
@pytest.mark.parametrize(("button", "session"), [("#next-bad", "opening-2"), ("#last-bad", "opening-0")])
def test_the_buttons_go_on_from_the_anomaly_that_a_link_has_shown(tmp_path, button, session):
    with closing(Recorder(tmp_path / "history.jsonl")) as recorder:
        for number in range(3):
            take = Take("replays", partial(recorder.event, OPENING))
            take.step("the replay", f"opening-{number}", call=Call("reattach", "n1", "ok", SESSION))
            with pytest.raises(Broken):
                take.judge(REPLAY, False, f"number {number} was accepted", f"opening-{number}")
    run = judged(write_run(tmp_path / "run", list(Reader(tmp_path / "history.jsonl"))))
    with browsers.browser() as page:
        page.open((run / "index.html").as_uri())
        page.open(page.ask("document.querySelector('a[href$=\"session=opening-1\"]').href"))
        assert "number 1 was accepted" in page.text("#detail")
        page.click(button)
        assert page.text("#detail").startswith(f"session {session}")


async def test_the_steps_of_a_run_have_the_times_of_its_history(tmp_path, monkeypatch):
    async def replays(_stage, take):
        take.step("the replay", "opening-1", call=Call("reattach", "n1", "ok", SESSION))

    monkeypatch.setattr(script, "SCENES", [Scene(replays, [REPLAY])])
    monkeypatch.setattr(script, "Stage", lambda _cluster: AsyncMock())
    run = Run(Plan(opening=True), print)
    with closing(Recorder(tmp_path / "history.jsonl")) as run.recorder:
        run.recorder._began_ns -= 20_000_000_000  # The nodes took this long to start.
        before_s = run.recorder.now_s()
        await run._opening(AsyncMock())
    [step] = (event for event in Reader(tmp_path / "history.jsonl") if event["f"] == "step")
    assert round(before_s, 3) <= float(step["value"]["text"].split()[0]) <= round(step["time"] / 1e9, 3)
