"""Tests of the table of trial figures, and of the `targets` key in bench.json."""

from __future__ import annotations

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

KNOWN = {"tls_round_trip_ms": 0.05, "sync_floor_ms": 0.15}
NO_COMPARISON = BenchPlan((), (), rounds=1, seconds=0, warm_up_seconds=0)


def entry(case: str, peer: str, **figures: Any) -> dict[str, Any]:
    return {"case": case, "peer": peer, **figures}


def findings_text(found: list[Figure]) -> str:
    text = io.StringIO()
    Console(file=text, width=200).print(*findings.tables(findings.figures(found)))
    return text.getvalue()


def row(**changes: Any) -> dict[str, Any]:
    finding = dataclasses.replace(Figure("4", "leader killed, p99", 500.0, "ms", 1_000.0), **changes)
    return findings.rows([finding])[0]


def test_a_target_is_met_up_to_and_including_its_bound() -> None:
    """A value that is equal to the bound meets the target, for upper and for lower bounds."""
    assert row(measured=1_000.0)["met"] is True
    assert row(measured=1_000.1)["met"] is False
    assert row(measured=1_000.0, at_least=True)["met"] is True
    assert row(measured=999.9, at_least=True)["met"] is False


def test_figures_without_bounds_are_shown() -> None:
    """A figure without a bound is shown too, and stays out of `targets`."""
    found = [Figure("4", "leader killed", 2_000.0, "ms", 1_234.0), Figure("7", "leader", 8.5, "%")]
    text = findings_text(found)
    assert "2,000 ms" in text and "8.50 %" in text
    assert "1,234" not in text and "MISSED" not in text
    assert [one["what"] for one in findings.rows(found)] == ["leader killed"]


def test_what_could_not_be_measured_has_a_row_unless_it_was_not_requested() -> None:
    """Such a target counts as neither met nor missed."""
    assert row(measured=None)["met"] is None
    text = findings_text([Figure("4", "outage", None, "ms", 1.0, note="nobody led")])
    assert "not measured" in text and "nobody led" in text
    assert findings_text([parts.missing(MadeUp(), f"{findings.NOT_ASKED}: --parts outage")]).strip() == ""


def test_a_reconnect_is_compared_with_a_save_of_the_same_case() -> None:
    summary = [
        entry("transition/256/all", "raftstore-worker", node_cpu_us_per_op=300.0),
        entry("transition/256/all", "raftstore-worker-save", node_cpu_us_per_op=120.0),
        entry("read/1/leader", "raftstore-worker", node_cpu_us_per_op=50.0),
    ]
    (found,) = findings.reconnect_costs(summary)
    assert found.measured == 2.5 and found.what.endswith("transition/256/all")


def test_comparison_ratios_appear_next_to_the_targets() -> None:
    """For throughput, latency and reads, bench.json has the measured ratio next to the bound."""
    summary = [
        entry("transition/256/all", "raftstore", per_second=50_000.0),
        entry("transition/256/all", "etcd-aetcd", ours_to_its_rate=11.0),
        entry("transition/256/all", "etcd-wire", ours_to_its_rate=4.0),
        entry("transition/1/leader", "raftstore", floors=2.0, p50_us=400.0),
        entry("transition/1/leader", "etcd-aetcd", ours_to_its_p50=0.7),
        entry("transition/1/follower", "raftstore", p50_us=440.0),
        entry("read/1/leader", "raftstore", p50_us=90.0),
        entry("read/1/follower", "raftstore", p50_us=110.0),
        entry("owns/1/leader", "raftstore", p50_us=0.8),
    ]
    rows = findings.rows(findings.compared(summary, KNOWN))
    assert [(found["target"], found["met"]) for found in rows] == [
        *(("1", met) for met in (False, True, False)),
        *(("2", met) for met in (True, False, True)),
        *(("3", met) for met in (True, False, True)),
    ]
    assert rows[5]["measured"] == pytest.approx(40.0)
    assert rows[5]["bound"] == pytest.approx(50.0)


def test_without_a_comparison_its_targets_are_not_measured() -> None:
    """All nine rows are present, and say what to run to measure them."""
    rows = findings.rows(findings.compared([], {}))
    assert [found["met"] for found in rows] == [None] * 9
    assert all("needs " in found["note"] for found in rows)


@dataclasses.dataclass(frozen=True)
class MadeUp:
    name: str = "outage"
    about: str = "made up"
    target: str = "4"
    estimate_seconds: float = 1.0
    kills: int = 50
    is_broken: bool = False

    async def run(self, directory: Path, say: run.Say) -> TrialResult:
        if self.is_broken:
            raise BenchFailed("n1 said nothing\nand more")
        return TrialResult({"kills": self.kills}, [Figure("4", "made up", 1.0, "ms", 2.0)])


async def no_limits(_directory: Path) -> dict[str, float]:
    return {}


async def test_a_trial_that_fails_is_named_and_its_target_is_not_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed trial is neither left out nor counted as a success."""
    monkeypatch.setattr(parts.limits, "measure", no_limits)
    monkeypatch.setattr(parts, "TRIALS", {"outage": MadeUp()})
    found = await parts.run_parts(NO_COMPARISON, {}, [MadeUp(is_broken=True)], lambda _text: None)
    assert found["problems"] == ["outage: n1 said nothing\nand more"]
    assert [(one.target, one.measured, one.note) for one in found["findings"]] == [
        ("4", None, "it failed: n1 said nothing")
    ]


async def test_a_trial_that_was_not_requested_has_a_row(monkeypatch: pytest.MonkeyPatch) -> None:
    """`targets` shows what is missing, and a trial that ran adds its own rows."""
    monkeypatch.setattr(parts.limits, "measure", no_limits)
    monkeypatch.setattr(parts, "TRIALS", {"outage": MadeUp(), "other": MadeUp("other", target="5")})
    found = await parts.run_parts(NO_COMPARISON, {}, [MadeUp()], lambda _text: None)
    assert found["trials"] == {"outage": {"kills": 50}}
    assert [(one.target, one.is_met) for one in found["findings"]] == [("4", True), ("5", None)]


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
