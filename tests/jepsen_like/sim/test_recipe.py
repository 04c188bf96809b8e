"""Tests of the manual's recipe as a program in the simulator."""

import asyncio
import inspect
import re
from pathlib import Path
from textwrap import dedent

from jepsen_like.sim.callers import programs
from jepsen_like.sim.callers.recipe import follow_recipe
from jepsen_like.sim.plans.plan import draw
from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules import run_schedule

PAGE = Path(__file__).resolve().parents[3] / "docs/reference/low-level.md"
OUTAGE = "not-named-after-an-outage"


def lines_of(code):
    return [line for line in dedent(code).splitlines() if line]


def test_the_page_shows_the_code_that_runs():
    shown = re.search(r"```python\n(locks\b.*?)```", PAGE.read_text(), re.DOTALL)[1]
    body = re.search(r'"""\n(.*)    return carry', inspect.getsource(follow_recipe), re.DOTALL)[1]
    assert lines_of(shown) == lines_of(body)


def test_a_seed_runs_the_recipe():
    plan = next(plan for seed in range(100) if (plan := draw(seed, time_limit_s=15)).follows_recipe and plan.size > 1)
    result = run_plan(plan)
    assert result.valid is True, result.line()
    assert result.stats["reached"]["recipe"] > 0


def test_a_program_that_never_removes_a_peer_is_noticed(monkeypatch):
    def forgetful(node, add_peer, remove_peer):
        return follow_recipe(node, add_peer, lambda session_id: asyncio.sleep(0))

    monkeypatch.setattr(programs, "follow_recipe", forgetful)
    assert "has lost it but still has a peer" in dict(run_schedule(OUTAGE).found)["recipe"]
