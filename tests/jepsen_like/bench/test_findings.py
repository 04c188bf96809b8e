"""Tests of the table of trial figures."""

import dataclasses
import io
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from rich.console import Console

from jepsen_like.bench import findings, parts, run, trials
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.plan import BenchPlan
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.cli import main

NO_COMPARISON = BenchPlan((), (), rounds=1, seconds=0, warm_up_seconds=0)


def entry(case: str, peer: str, **figures: Any) -> dict[str, Any]:
    return {"case": case, "peer": peer, **figures}


def findings_text(found: list[Figure]) -> str:
    text = io.StringIO()
    Console(file=text, width=200).print(*findings.tables(findings.figures(found)))
    return text.getvalue()


def test_figures_are_shown_with_their_units() -> None:
    text = findings_text([Figure("leader killed", 2_000.0, "ms"), Figure("leader", 8.5, "%")])
    assert "2,000 ms" in text and "8.50 %" in text


def test_what_could_not_be_measured_has_a_row() -> None:
    text = findings_text([Figure("outage", None, "ms", note="nobody led")])
    assert "not measured" in text and "nobody led" in text


def test_a_reconnect_is_compared_with_a_save_of_the_same_case() -> None:
    summary = [
        entry("transition/256/all", "raftstore-worker", node_cpu_us_per_op=300.0),
        entry("transition/256/all", "raftstore-worker-save", node_cpu_us_per_op=120.0),
        entry("read/1/leader", "raftstore-worker", node_cpu_us_per_op=50.0),
    ]
    (found,) = findings.reconnect_costs(summary)
    assert found.measured == 2.5 and found.what.endswith("transition/256/all")


@dataclasses.dataclass(frozen=True)
class MadeUp:
    name: str = "outage"
    about: str = "made up"
    estimate_seconds: float = 1.0
    kills: int = 50
    is_broken: bool = False

    async def run(self, directory: Path, say: run.Say) -> TrialResult:
        if self.is_broken:
            raise BenchFailed("n1 said nothing\nand more")
        return TrialResult({"kills": self.kills}, [Figure("made up", 1.0, "ms")])


async def no_limits(_directory: Path) -> dict[str, float]:
    return {}


async def test_a_trial_that_fails_is_reported_as_not_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed trial is neither left out nor counted as a success."""
    monkeypatch.setattr(parts.limits, "measure", no_limits)
    found = await parts.run_parts(NO_COMPARISON, {}, [MadeUp(is_broken=True)], lambda _text: None)
    assert found["problems"] == ["outage: n1 said nothing\nand more"]
    assert [(one.measured, one.note) for one in found["findings"]] == [(None, "it failed: n1 said nothing")]


async def test_only_the_requested_trials_have_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts.limits, "measure", no_limits)
    found = await parts.run_parts(NO_COMPARISON, {}, [MadeUp()], lambda _text: None)
    assert found["trials"] == {"outage": {"kills": 50}}
    assert findings.figures(found["findings"]) == [{"what": "made up", "measured": 1.0, "unit": "ms", "note": ""}]


def test_sizes_come_from_the_trial_then_from_quick_then_from_the_option(monkeypatch: pytest.MonkeyPatch) -> None:
    """An option overrides the other sizes. A trial ignores options that it does not have."""
    monkeypatch.setattr(trials, "TRIALS", {"outage": MadeUp()})
    monkeypatch.setattr(trials, "QUICK", {"outage": {"kills": 3}})
    kills = [
        trials.sized("outage", quick=quick, given={"kills": kills, "soak_seconds": 9})
        for quick, kills in ((False, None), (True, None), (True, 7))
    ]
    assert kills == [MadeUp(kills=50), MadeUp(kills=3), MadeUp(kills=7)]


@pytest.mark.parametrize(("given", "said"), [("lunch", "lunch: choose from"), (",", "nothing: choose from")])
def test_an_unknown_part_is_a_bad_argument(given: str, said: str) -> None:
    """The error lists the parts that exist."""
    ended = CliRunner().invoke(main, ["bench", "--parts", given])
    assert ended.exit_code == 254
    assert said in ended.output
    assert "comparison" in ended.output
