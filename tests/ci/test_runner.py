"""The runner reuses exactly the results that are still valid, and fills dist/ only when every step has passed.

The runner gets stub steps and a repository of its own here, so the real scripts need no switch that skips a check.
"""

import fcntl
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

pytestmark = pytest.mark.real_clock

ROOT = Path(__file__).parents[2]
ALL = ["build", "check", "deep", "other"]

# Each step notes that it ran, and then does what the test has put into the file with its name.
STUBS = """
import json, os, sys
from pathlib import Path
from checks.dist import release
from checks.record import Record, Step
from checks.runner import main
from checks.source import Source

def stub(name, script="", **options):
    options |= json.loads(os.environ["OPTIONS"]).get(name, {})
    return Step(name, "a stub", f'echo {name} >>"$rig/ran"; source "$rig/{name}"; {script}', **options)

steps = [
    stub("build", 'mkdir "$out/dist"; echo $commit >"$out/dist/package"'),
    stub("check", 'test -e "$kept/build/dist/package"', needs=["build"]),
    stub("deep", needs=["check"]),
    stub("other", checks=[lambda: os.environ.get("OBSTACLE")]),
]
if os.environ["SCRIPT"] == "release":
    sys.exit(release(Path.cwd(), steps, os.environ, None))
options = {"resumes": False, "fails_fast": True} if os.environ["SCRIPT"] == "run" else {}
sys.exit(main("stub", None, Record(Source.working_tree(Path.cwd()), steps), os.environ, **options))
"""


class Rig:
    """A repository with the dist/ of an earlier release."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.project = folder / "project"
        self.environment = {**os.environ, "rig": str(folder), "PYTHONPATH": str(ROOT / ".ci"), "TMPDIR": str(folder)}
        self.script = "release"  # or "run" or "deep"
        self.options = {"build": {"is_per_commit": True}}  # further fields of the steps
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
        self.environment |= {"SCRIPT": self.script, "OPTIONS": json.dumps(self.options)}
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
                with (self.project / "build" / "checks" / "lock").open() as lock:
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


def test_a_step_that_is_left_out_by_name_fails_no_run(rig: Rig) -> None:
    rig.script, rig.environment["OBSTACLE"] = "deep", "there is no compiler"
    assert rig.run("--without", "other") == (0, ["build", "check", "deep"])
    assert "except those that were left out: other" in rig.output
    rig.let(deep="false")
    assert rig.run("--fresh", "--without", "other")[0] == 1


def test_a_release_leaves_out_no_step(rig: Rig) -> None:
    assert rig.run("--without", "other") == (2, [])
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


def test_only_steps_that_can_share_the_machine_run_beside_each_other(rig: Rig) -> None:
    def events() -> list[str]:
        return re.findall(r"^((?:===|---) \w+)", rig.output, re.MULTILINE)

    rig.run()
    assert events() == [f"{mark} {name}" for name in ALL for mark in ("===", "---")]
    rig.options = {name: {"shares_machine": True} for name in ["check", "deep", "other"]}
    rig.run(*ALL)
    assert events()[:6] == ["=== build", "--- build", "=== check", "--- check", "=== deep", "=== other"]


def test_a_step_that_takes_too_long_has_failed(rig: Rig) -> None:
    rig.options["other"] = {"timeout_s": 0}
    rig.let(other="exec sleep infinity")
    assert rig.run("other")[0] == 1
    assert rig.outcome("other") == "FAILED: it took too long"


def test_the_checks_of_a_change_reuse_nothing_and_stop_at_a_failure(rig: Rig) -> None:
    rig.script = "run"
    assert rig.run() == (0, ALL)
    assert rig.run() == (0, ALL)
    rig.let(check="false")
    assert rig.run() == (1, ["build", "check"])
    assert rig.outcome("other") == "not run"
    assert rig.dist() == ["previous"]


def test_a_result_is_valid_until_a_file_changes_that_the_step_or_what_it_needs_depends_on(rig: Rig) -> None:
    rig.script = "deep"
    rig.options = {
        "build": {"ignores": ["*"]},
        "check": {"ignores": ["*.md", "!recipe.md"]},
        "deep": {"ignores": ["*"]},
    }
    assert rig.run() == (0, ALL)
    (rig.project / "page.md").touch()
    assert rig.run() == (0, ["other"])
    recipe = rig.project / "recipe.md"
    for change in (recipe.touch, lambda: recipe.write_text("new"), lambda: recipe.chmod(0o755), recipe.unlink):
        change()
        assert rig.run() == (0, ["check", "deep", "other"])
    assert rig.run() == (0, [])
    assert rig.run("--fresh") == (0, ALL)


def test_a_reproducible_step_voids_no_result(rig: Rig) -> None:
    rig.options["build"] = {"is_reproducible": True}
    rig.run()
    assert rig.run("build") == (0, ["build"])
    assert rig.run() == (0, [])


def test_steps_see_the_working_tree_as_it_was_at_the_start(rig: Rig) -> None:
    rig.script = "deep"
    (rig.project / "new file").write_text("before")
    rig.let(build='echo after >"$rig/project/new file"', other='grep before "$source/new file"')
    assert rig.run() == (0, ALL)
    assert "with uncommitted changes" in rig.output
    assert rig.git("status", "--porcelain") == '?? "new file"'
    assert rig.run() == (1, ALL)


def test_a_release_reuses_checks_of_the_same_files_but_builds_from_its_own_commit(rig: Rig) -> None:
    rig.script = "deep"
    (rig.project / "fix.py").touch()
    rig.run()
    rig.script = "release"
    rig.run("--list")
    assert rig.outcome("other") == "not run since its inputs changed"
    rig.commit()
    assert rig.run() == (0, ["build", "check", "deep"])
    assert (rig.project / "dist" / "package").read_text().strip() == rig.git("rev-parse", "HEAD")
