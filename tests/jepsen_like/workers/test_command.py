"""The opening and one round of faults on real nodes and workers."""

import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_like import history
from jepsen_like.rules import tally
from jepsen_like.workers.outcome import judge, judge_rules
from raftstore.testing.child import python_environment

pytestmark = pytest.mark.real_clock


def run_workers(store: Path, *options: str) -> tuple[subprocess.CompletedProcess[str], list[history.Event]]:
    command = [sys.executable, "-m", "jepsen_like", "workers", "--time-limit", "1", "--seed", "1", "--store", store]
    done = subprocess.run([*command, *options], capture_output=True, text=True, check=False, env=python_environment())
    assert done.returncode in (0, 1), done.stdout + done.stderr
    return done, history.load(store / "workers" / "latest" / "history.jsonl").events


def test_real_workers_lose_no_value_through_reloads_kills_and_pauses(tmp_path: Path) -> None:
    done, events = run_workers(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert judge(events).valid is True
    assert {row.result for row in tally.rows_of(judge_rules(events))} == {"held"}


@pytest.mark.plain
def test_a_rule_that_the_opening_breaks_ends_the_run_before_the_random_faults(tmp_path: Path) -> None:
    done, events = run_workers(tmp_path, "--defect", "veto-ignored")
    assert done.returncode == 1, done.stdout + done.stderr
    assert [row.name for row in tally.rows_of(judge_rules(events)) if row.result == "BROKEN"] == ["veto"]
    assert {event["process"] for event in events} == {tally.PROCESS}
