"""The opening of `test` on healthy nodes."""

import asyncio
import json
import shutil

import pytest

from jepsen_like import history
from jepsen_like.checkers.verdict import Verdict
from jepsen_like.nemeses import schedule
from jepsen_like.rules import tally
from jepsen_like.runner import Plan, Run

pytestmark = pytest.mark.usefixtures("no_pictures")


def finish(store, faults, played=None, time_limit_s=1, **more):
    """Return a run that has passed, and its table."""
    plan = Plan("ownership", faults, 3, time_limit_s, 3, 30, seed=7, store=store, opening=True, **more)
    run = Run(plan, lambda line: None, set() if played is None else played)
    results = asyncio.run(run.run())
    assert results["valid"] is True, results["checkers"]
    return run, {row.name: row for row in tally.rows_of(Verdict.from_dict(results["checkers"]["rules"]))}


def injected(run):
    events = history.load(run.directory / "history.jsonl").events
    steps = [event["value"]["text"] for event in events if event["f"] == "step"]
    return [step.partition("fault: ")[2] for step in steps if "fault: " in step]


@pytest.mark.real_clock
@pytest.mark.skipif(shutil.which("gcc") is None, reason="needs gcc")
@pytest.mark.parametrize(("policy", "hosts"), [("deny", "auto"), ("terminate", "loopback")])
def test_every_rule_is_tried_before_the_random_faults(tmp_path, policy, hosts):
    faults = ["partition", "kill", "pause", "disk"]
    run, rows = finish(tmp_path, faults, time_limit_s=8, policy=policy, hosts=hosts)
    assert {row.result for row in rows.values()} == {"held"}

    planned = [[fault._asdict() for fault in lane] for lane in schedule.plan(faults, run.plan.node_ids, 7, 8)]
    assert json.loads((run.directory / "test.json").read_text())["plan"] == planned and any(planned)
    events = history.load(run.directory / "history.jsonl").events
    opening_end = max(event["time"] for event in events if event["process"] == tally.PROCESS)
    invokes = [event["time"] for event in events if event["type"] == "invoke"]
    assert opening_end < invokes[0] and invokes[-1] - opening_end >= 8e9


@pytest.mark.real_clock
def test_a_sweep_plays_each_scene_once_with_only_the_requested_faults(tmp_path):
    played = set()
    calm, rows = finish(tmp_path, [], played)
    assert injected(calm) == []
    assert (rows["replay"].result, rows["crash"].why) == ("held", "it needs --nemesis kill")

    paused, rows = finish(tmp_path, ["pause"], played)
    assert {fault.split()[1] for fault in injected(paused)} == {"paused"}
    assert (rows["lease"].result, rows["sticky"].why) == ("held", "an earlier run has tried it")


@pytest.mark.parametrize("plan", [{"nodes": 1}, {"stock": True}, {"nemeses": ["kill", "restore"]}, {"opening": False}])
def test_some_runs_have_no_opening(plan):
    assert not Plan(opening=True).why_no_opening()
    assert Plan(**{"opening": True, **plan}).why_no_opening()
