"""Tests of the simulator's command line."""

import json
import re
import subprocess
from pathlib import Path

import pytest
from click.testing import CliRunner

from jepsen_like.cli import main
from jepsen_like.sim import commands
from jepsen_like.sim.commands import Hunt
from jepsen_like.sim.detection.findings import FINDINGS, Finding
from jepsen_like.sim.plans.plan import Plan
from jepsen_like.sim.run import Options, Simulation, run_seed
from jepsen_like.sim.schedules.script import quiet_plan
from raftstore import __version__

pytestmark = pytest.mark.slow


def test_a_seed_that_passes_exits_with_0() -> None:
    """The output has the digest of the run, so that two runs can be compared."""
    done = CliRunner().invoke(main, ["sim", "--seed", "1", "--time-limit", "6"])
    assert done.exit_code == 0, done.output
    assert "seed 1: passed, digest" in done.output
    assert re.search(r"Kinds of faults drawn: \w+.*\n  Checked: .*dual_owner.*\n", done.output)
    assert re.search(r"\n    cluster_time: not checked whether a freeze timed out", done.output)
    assert re.search(r"\n  Not checked: availability, .*failovers.*\npassed: 1 seed,", done.output)


@pytest.mark.plain
@pytest.mark.usefixtures("no_pictures")
def test_a_seed_that_fails_exits_with_1_and_says_how_to_repeat_it(tmp_path: Path) -> None:
    """The history and the verdict are kept in the requested directory."""
    options = ["sim", "--seeds", "10:13", "--mutant", "commit-by-a-minority", "--time-limit", "12"]
    done = CliRunner().invoke(main, [*options, "--store", str(tmp_path)])
    assert done.exit_code == 1, done.output
    line = next(line for line in done.output.splitlines() if "python -m jepsen_like sim --seed" in line)
    assert "--mutant commit-by-a-minority" in line
    run = tmp_path / f"sim-{line.split()[5]}"
    results = json.loads((run / "results.json").read_text())
    assert results["valid"] is False
    assert any(checker["kinds"] for checker in results["checkers"].values())
    assert line.strip() in (run / "index.html").read_text()
    again = CliRunner().invoke(main, ["analyze", str(run)])
    assert again.exit_code == 1, again.output


@pytest.mark.real_clock
@pytest.mark.parametrize("jobs", ["1", "2"])
def test_a_seed_that_crashes_fails_alone_and_says_how_to_repeat_it(jobs, tmp_path, monkeypatch):
    supervise = Simulation._supervise

    def crash_in_one(self):
        if self.world.plan.seed == 1:
            raise KeyError("a bug in the simulator")
        supervise(self)

    monkeypatch.setattr(Simulation, "_supervise", crash_in_one)
    options = ["--seeds", "1:3", "--time-limit", "3", "--jobs", jobs, "--shrink", "--store", str(tmp_path)]
    done = CliRunner().invoke(main, ["sim", *options])
    assert done.exit_code == 1, done.output
    assert "seed 1: FAILED, crash: KeyError: 'a bug in the simulator'" in done.output
    assert "in crash_in_one" in done.output and "python -m jepsen_like sim --seed 1 " in done.output
    assert "seed 2" not in done.output and re.search(r"FAILED: 2 seeds, \d+ faults, [1-9]", done.output)


def test_a_mode_that_was_given_is_repeated() -> None:
    """The defect shows only in its mode, whatever the seed would choose."""
    options = "--workload gateway --mode balanced --mutant handshake-lets-packets-pass"
    done = CliRunner().invoke(main, ["sim", "--seeds", "0:2", "--time-limit", "8", *options.split()])
    assert done.exit_code == 1, done.output
    assert options in done.output
    assert re.search(r" at \d+\.\d{6} s", done.output)
    assert not re.search(r" at \d{7}", done.output)


@pytest.mark.parametrize("is_in_a_repository", [False, True])
def test_an_installed_package_names_its_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_in_a_repository: bool
) -> None:
    """The repository that contains a virtual environment belongs to another project."""
    for words in ("init", "commit --allow-empty -m first") if is_in_a_repository else ():
        git = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words.split()]
        subprocess.run(git, cwd=tmp_path, check=True, capture_output=True)
    installed = tmp_path / "jepsen_like" / "sim"
    installed.mkdir(parents=True)
    monkeypatch.setattr(commands, "__file__", str(installed / "commands.py"))
    assert commands.replay_line(1, Options()).endswith(f"--seed 1 --commit v{__version__}")


@pytest.mark.parametrize(
    "arguments", [["--seeds", "5"], ["--seeds", "5:5"], ["--seed", "1", "--seeds", "1:2"], ["--mode", "floating"]]
)
def test_bad_arguments_run_nothing(arguments: list[str]) -> None:
    """A range needs two numbers and must not be empty. --seed excludes --seeds, and --mode needs gateways."""
    assert CliRunner().invoke(main, ["sim", *arguments]).exit_code not in (0, 1)


def test_the_mutants_table_names_the_check_that_found_it() -> None:
    """The mutant does not notify embedders of lost sessions, and the "fenced" check finds that."""
    done = CliRunner().invoke(
        main, ["mutants", "fenced-callback-missing", "--seeds", "1:21", "--jobs", "1", "--time-limit", "12"]
    )
    assert done.exit_code == 0, done.output
    assert "| fenced-callback-missing |" in done.output
    assert "fenced |" in done.output


def test_what_was_hunted_at_this_commit_is_not_hunted_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The result in the file is used. Results of other commits, or of changed files, are not."""
    kept = tmp_path / "mutants.jsonl"
    hunt = Hunt("version-not-raised", "abc1234", 7, 6, "versions", 1.0)
    kept.write_text(json.dumps(hunt._asdict()) + "\n")
    hunted: list[str] = []

    def nothing(name: str, commit: str, *_: object) -> Hunt:
        hunted.append(name)
        return Hunt(name, commit, 2, None, "", 0.1)

    monkeypatch.setattr(commands, "_hunt", nothing)
    for commit, code in (("abc1234", 0), ("abc1235", 1), ("abc1234+", 1)):
        monkeypatch.setattr(commands, "commit_id", lambda commit=commit: commit)
        done = CliRunner().invoke(main, ["mutants", "version-not-raised", "--keep", str(kept)])
        assert done.exit_code == code, done.output
    assert hunted == ["version-not-raised"] * 2
    assert len(kept.read_text().splitlines()) == 3


def test_an_unknown_mutant_is_refused() -> None:
    """The error names the wrong name and lists the right ones."""
    done = CliRunner().invoke(main, ["mutants", "no-such"])
    assert done.exit_code == 254
    assert "vote-not-persisted" in done.output


@pytest.mark.plain
@pytest.mark.real_clock
def test_a_stale_seed_fails_the_replay_and_the_search_finds_another(monkeypatch: pytest.MonkeyPatch) -> None:
    """In this scene, only the run of seed 2 has callers."""
    name = "version-not-raised"
    stored = FINDINGS[name]

    def scene(seed: int) -> Plan:
        return stored.scene(stored.seed) if seed == 2 else quiet_plan()

    monkeypatch.setitem(FINDINGS, name, Finding(scene, 0))
    done = CliRunner().invoke(main, ["mutants", "--replay", name, "vote-given-twice"])
    assert done.exit_code == 1, done.output
    assert f"mutants --search {name}" in done.output
    assert "vote-given-twice: found by leaders" in done.output

    assert CliRunner().invoke(main, ["mutants", "--search", name, "--seeds", "0:1"]).exit_code == 1
    done = CliRunner().invoke(main, ["mutants", "--search", name])
    assert done.exit_code == 0, done.output
    assert "store the seed 2" in done.output


@pytest.mark.plain
def test_a_mutant_changes_what_happens() -> None:
    """A defect changes a seed's digest as soon as it affects the history."""

    def digest(seed: int, mutant: str) -> str:
        return run_seed(seed, Options(time_limit_s=8, mutant=mutant)).digest

    assert any(digest(seed, "") != digest(seed, "version-not-raised") for seed in range(30))
