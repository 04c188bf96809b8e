"""The opening of `test` on healthy nodes."""

import asyncio
import json
import shutil
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from jepsen_like import history
from jepsen_like.checkers.verdict import Verdict
from jepsen_like.nemeses import schedule
from jepsen_like.opening.scenes import Missed, Take
from jepsen_like.opening.store.calls import Calls
from jepsen_like.rules import tally
from jepsen_like.rules.store import VERSION_CHECKED
from jepsen_like.runner import Plan, Run
from raftstore import Reason, Rejected, Session, SessionState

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
@pytest.mark.skipif(shutil.which("gcc") is None, reason="install gcc to run this test")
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


@pytest.mark.real_clock
def test_nodes_that_cannot_load_the_shim_are_not_accused(tmp_path, monkeypatch):
    """That happens if the temporary directory is mounted with noexec."""
    monkeypatch.setattr("jepsen_like.cluster.faulty.compile_shim", lambda directory: directory / "missing.so")
    _, rows = finish(tmp_path, [])
    assert rows["synced"].result == "not checked" and "TMPDIR" in rows["synced"].why


@pytest.mark.real_clock
def test_the_figures_of_a_run_leave_the_opening_out(tmp_path):
    run, _ = finish(tmp_path, [])
    results = json.loads((run.directory / "results.json").read_text())
    events = history.load(run.directory / "history.jsonl").events
    load_ms = (events[-1]["time"] - history.end_of_opening(events)) / 1e6
    assert results["checkers"]["availability"]["stats"]["longest_gap_ms"] < load_ms
    assert results["checkers"]["acknowledged"]["stats"]["strays"] <= results["covered"]["ok"]
    assert results["covered"]["sessions"] <= len({event["key"] for event in events})


async def test_a_session_that_expires_during_a_slow_scene_is_a_miss():
    """Until the sweep, a read still shows the session as it was."""
    session = Session("opening-1", SessionState.RECOVERING, "n1", 1, 2, None, 0, 60_000)
    node = SimpleNamespace(
        op=AsyncMock(side_effect=Rejected(Reason.SESSION_EXPIRED, session)), get=AsyncMock(return_value=session)
    )
    calls = Calls(SimpleNamespace(clients={"n1": node}, refusals=[]), Take("slow", lambda f, value: None))
    with pytest.raises(Missed, match="has expired"):
        await calls.refused(VERSION_CHECKED, Reason.VERSION_MISMATCH, "n1", "renew", session, expected_version=1)


@pytest.mark.parametrize("plan", [{"nodes": 1}, {"stock": True}, {"nemeses": ["kill", "restore"]}, {"opening": False}])
def test_some_runs_have_no_opening(plan):
    assert not Plan(opening=True).why_no_opening()
    assert Plan(**{"opening": True, **plan}).why_no_opening()
