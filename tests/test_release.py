"""deploy/release resumes where it has stopped, and fills dist/ only when every step has passed for the commit.

The runner gets stub steps and a repository of its own here, so the real script needs no switch that skips its checks.
"""

import fcntl
import hashlib
import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_clock

ROOT = Path(__file__).parents[1]
ALL = ["build", "check", "deep", "other"]

# Each step notes that it ran, and then does what the test has put into the file with its name.
STUBS = """
import os, sys
from pathlib import Path
from release_runner import Step, main

def stub(name, script="", **options):
    return Step(name, "a stub", f'echo {name} >>"$rig/ran"; source "$rig/{name}"; {script}', **options)

steps = [
    stub("build", 'mkdir "$out/dist"; echo $commit >"$out/dist/package"'),
    stub("check", 'test -e "$kept/build/dist/package"', needs=["build"], is_guest="GUESTS" in os.environ),
    stub("deep", needs=["check"], is_guest="GUESTS" in os.environ),
    stub("other", checks=[lambda: os.environ.get("OBSTACLE")], is_guest="GUESTS" in os.environ),
]
sys.exit(main(Path.cwd(), steps, os.environ))
"""


class Rig:
    """A repository with the dist/ of an earlier release."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.project = folder / "project"
        self.environment = {**os.environ, "rig": str(folder), "PYTHONPATH": str(ROOT / "deploy"), "TMPDIR": str(folder)}
        self.output = ""
        (self.project / "dist").mkdir(parents=True)
        (self.project / "dist" / "previous").touch()
        shutil.copy(ROOT / ".gitignore", self.project)
        os.mkfifo(folder / "pipe")
        os.mkfifo(folder / "hold")
        self.git("init")
        self.commit()
        self.let(**dict.fromkeys(ALL, ""))

    def git(self, *arguments: str) -> str:
        settings = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
        return subprocess.check_output(["git", *settings, *arguments], cwd=self.project, text=True).strip()

    def commit(self) -> None:
        self.git("add", "--all")
        self.git("commit", "--allow-empty", "--message", "Change something")

    def let(self, **scripts: str) -> None:
        for name, script in scripts.items():
            (self.folder / name).write_text(script)

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        (self.folder / "ran").write_text("")
        command = [sys.executable, "-c", STUBS, *arguments]
        return subprocess.Popen(
            command, cwd=self.project, env=self.environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )

    def run(self, *arguments: str) -> tuple[int, list[str]]:
        """Return the exit status, and the steps that ran."""
        with self.start(*arguments) as runner:
            self.output = runner.communicate()[0]
        return runner.returncode, (self.folder / "ran").read_text().split()

    @contextmanager
    def held_in_check(self) -> Iterator[tuple[subprocess.Popen[str], int]]:
        """Yield a runner, and the process id of its step `check`, which waits. Both have ended afterwards."""
        hold = os.open(self.folder / "hold", os.O_RDWR)  # The step waits until this is closed.
        self.let(check='{ echo $$ >"$rig/pipe"; exec cat; } <"$rig/hold"')
        with self.start("check") as runner:
            pid = int((self.folder / "pipe").read_text())
            self.let(check="")
            try:
                yield runner, pid
            finally:
                os.close(hold)
                self.output = runner.communicate()[0]
                with (self.project / "build" / "release" / "lock").open() as lock:
                    fcntl.flock(lock, fcntl.LOCK_EX)  # The step holds it until it has ended.

    def outcome(self, name: str) -> str:
        """Return what the last table says about a step."""
        return re.findall(rf"^{name} +(?:\d+ s +)?(.*)", self.output, re.MULTILINE)[-1]

    def dist(self) -> list[str]:
        return sorted(os.listdir(self.project / "dist"))


@pytest.fixture
def rig(tmp_path: Path) -> Rig:
    return Rig(tmp_path)


def test_a_run_that_passes_replaces_dist_as_a_whole(rig: Rig) -> None:
    assert rig.run() == (0, ALL)
    commit = rig.git("rev-parse", "HEAD")
    assert rig.dist() == ["SHA256SUMS", "package"]
    digest = hashlib.sha256(f"{commit}\n".encode()).hexdigest()
    assert (rig.project / "dist" / "SHA256SUMS").read_text() == f"{digest}  package\n"
    assert f"commit {commit}" in rig.output
    assert re.findall(r"^(\w+) +\d+ s +passed$", rig.output, re.MULTILINE) == ALL
    assert "not in the commit" not in rig.output
    assert rig.git("status", "--porcelain") == ""


def test_a_failure_keeps_dist_and_the_next_run_resumes(rig: Rig) -> None:
    rig.let(check="echo the reason; false | true")
    assert rig.run() == (1, ["build", "check", "other"])
    assert "the reason" in rig.output
    assert (rig.outcome("check"), rig.outcome("deep")) == ("FAILED: exit status 1", "not run: it needs check")
    assert rig.dist() == ["previous"]
    rig.let(check="")
    assert rig.run() == (0, ["check", "deep"])
    assert rig.dist() == ["SHA256SUMS", "package"]


def test_a_named_step_runs_with_what_it_still_needs(rig: Rig) -> None:
    assert rig.run("check") == (0, ["build", "check"])
    assert rig.run("deep") == (0, ["deep"])
    assert rig.run("--list") == (0, [])
    assert [rig.outcome(name) for name in ALL] == ["passed", "passed", "passed", "not run"]
    assert rig.run("misspelled") == (2, [])
    assert rig.dist() == ["previous"]


def test_a_step_that_runs_again_voids_the_results_that_rest_on_it(rig: Rig) -> None:
    rig.run()
    assert rig.run("build") == (0, ["build"])
    assert [rig.outcome(name) for name in ALL] == ["passed", "not run", "not run", "passed"]
    assert rig.run() == (0, ["check", "deep"])
    assert rig.run("deep", "build") == (0, ["build", "check", "deep"])


def test_another_commit_starts_afresh_and_uncommitted_changes_are_named(rig: Rig) -> None:
    rig.run()
    (rig.project / "new.py").touch()
    assert rig.run() == (0, [])
    assert re.search(r"not in the commit.*\n.* new\.py", rig.output)
    rig.commit()
    assert rig.run() == (0, ALL)
    assert (rig.project / "dist" / "package").read_text().strip() == rig.git("rev-parse", "HEAD")


def test_a_step_that_cannot_run_is_named_and_does_not_pass(rig: Rig) -> None:
    rig.environment["OBSTACLE"] = "there is no compiler"
    assert rig.run() == (1, ["build", "check", "deep"])
    assert rig.outcome("other") == "CANNOT RUN: there is no compiler"
    assert rig.run("other") == (1, [])
    assert rig.dist() == ["previous"]


def test_a_killed_step_has_failed(rig: Rig) -> None:
    with rig.held_in_check() as (runner, step):
        os.kill(step, signal.SIGKILL)
        assert runner.wait() == 1
    assert rig.outcome("check") == "FAILED: killed by signal 9"


def test_an_interrupted_run_stops_its_step_and_can_be_resumed(rig: Rig) -> None:
    with rig.held_in_check() as (runner, step):
        runner.terminate()
        assert runner.wait() == 1
        assert not Path(f"/proc/{step}").exists()
    assert rig.dist() == ["previous"]
    assert rig.run() == (0, ["check", "deep", "other"])


def test_a_second_run_is_refused_while_a_step_lives_even_if_its_runner_was_killed(rig: Rig) -> None:
    rig.run()
    with rig.held_in_check() as (runner, _):
        assert rig.run() == (1, [])
        assert "Another run" in rig.output
        runner.kill()
        runner.wait()
        assert rig.run() == (1, [])
    assert rig.run() == (0, ["check", "deep"])  # That `check` had passed before counts no longer.


def test_only_guests_run_beside_each_other(rig: Rig) -> None:
    def events() -> list[str]:
        return re.findall(r"^((?:===|---) \w+)", rig.output, re.MULTILINE)

    rig.run()
    assert events() == [f"{mark} {name}" for name in ALL for mark in ("===", "---")]
    rig.environment["GUESTS"] = "yes"
    rig.run(*ALL)
    assert events()[:6] == ["=== build", "--- build", "=== check", "--- check", "=== deep", "=== other"]


def test_the_real_steps_are_valid_and_need_only_earlier_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "deploy")
    needed: dict[str, set[str]] = {}
    for step in runpy.run_path(str(ROOT / "deploy" / "release"))["STEPS"]:
        subprocess.run(["bash", "-n", "-c", step.script], check=True)
        assert step.name not in needed
        assert set(step.needs) <= set(needed)
        needed[step.name] = set(step.needs).union(*(needed[name] for name in step.needs))
    assert all("tools" in names for name, names in needed.items() if name != "tools")


@pytest.mark.parametrize("program", ["/no/such/python", "/bin/true"])
def test_nothing_else_stands_in_for_the_newest_python(program: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "deploy")
    monkeypatch.setenv("NEWEST_PYTHON", program)
    script = runpy.run_path(str(ROOT / "deploy" / "release"))
    assert program in script["newest_python"]()
    assert f"3.11 to {script['NEWEST']}" in (ROOT / "README.md").read_text()
