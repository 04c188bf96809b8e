"""Runs the steps of a release, remembers their results, and fills dist/ when all have passed.

deploy/release defines the steps. Everything that belongs to a commit is in build/release/COMMIT:

    STEP/        the files that the step has made. Those in STEP/dist/ are part of the release.
    STEP.log     its output
    STEP.json    its result and its time

A step's result, and those of all steps that need it, are deleted before it starts. So whatever ends a run, a step
counts as passed only if it has run to its end, on the files that are there now.
"""

import argparse
import contextlib
import fcntl
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

STEP_MAX_S = 3 * 3600  # A step that takes longer is stopped, and has failed.
CLEAN_UP_MAX_S = 20  # A step that is stopped has this long to clean up. Then it is killed.
GUESTS_MAX = 2  # So many emulated machines run at once. Further ones wait.
POLL_S = 0.02
LOG_LINES = 40  # So much of the end of a failed step's log is shown.
PASSED = "passed"


@dataclass(frozen=True)
class Step:
    """A Bash script that ends at its first error.

    It starts in an empty temporary folder outside the checkout. `$out` is the folder for the files that it keeps, and
    `$kept/NAME` is that of another step. `$project` and `$commit` say what is released.
    """

    name: str
    purpose: str
    script: str
    needs: Sequence[str] = ()  # the earlier steps whose files it uses
    checks: Sequence[Callable[[], str | None]] = ()  # Each returns why this machine cannot run the step, or None.
    is_guest: bool = False  # An emulated machine counts its own time, so it may run beside another one.


@dataclass(frozen=True)
class Result:
    outcome: str
    seconds: float | None = None


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def git(project: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", "-C", project, *arguments], text=True).rstrip()


def remove(folder: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(folder)


class Record:
    """The files and the results of the steps, for one commit."""

    def __init__(self, folder: Path, steps: Sequence[Step]) -> None:
        self.folder = folder
        self.steps = steps

    def log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def products(self, name: str) -> list[Path]:
        return list((self.folder / name).glob("dist/*"))

    def result(self, name: str) -> Result:
        try:
            return Result(**json.loads((self.folder / f"{name}.json").read_text()))
        except (FileNotFoundError, json.JSONDecodeError):  # A run may have been killed while it wrote the file.
            return Result("not run")

    def has_passed(self, name: str) -> bool:
        return self.result(name).outcome == PASSED

    def write(self, name: str, result: Result) -> None:
        for path in self.products(name):  # A result must not survive a power failure without them.
            with path.open("rb") as file:
                os.fsync(file)
        (self.folder / f"{name}.json").write_text(json.dumps(asdict(result)))

    def forget(self, name: str) -> None:
        """Delete the result of a step, after those of all steps that need it."""
        for step in self.steps:
            if name in step.needs:
                self.forget(step.name)
        (self.folder / f"{name}.json").unlink(missing_ok=True)

    def to_run(self, names: Sequence[str]) -> list[Step]:
        """Return the named steps and what they still need, in order. Without names, return all that have not passed."""
        wanted = set(names) or {step.name for step in self.steps if not self.has_passed(step.name)}
        stale: set[str] = set()  # These run in any case, or lose their results because an earlier step does.
        for step in self.steps:
            if step.name in wanted or not self.has_passed(step.name) or stale.intersection(step.needs):
                stale.add(step.name)
        for step in reversed(self.steps):
            if step.name in wanted:
                wanted.update(stale.intersection(step.needs))
        return [step for step in self.steps if step.name in wanted]

    def table(self) -> str:
        width = max(len(step.name) for step in self.steps)
        rows = []
        for step in self.steps:
            result = self.result(step.name)
            took = "" if result.seconds is None else f"{result.seconds:.0f} s"
            rows.append(f"{step.name:{width}}  {took:>7}  {result.outcome}")
        return "\n".join(rows)


class Job:
    """A running step, in a process group of its own."""

    def __init__(self, step: Step, record: Record, environment: Mapping[str, str], lock: int) -> None:
        self.step = step
        out = record.folder / step.name
        remove(out)
        out.mkdir()
        self._scratch = Path(tempfile.mkdtemp(prefix="raftstore-release-"))
        self._begun = time.monotonic()
        with record.log(step.name).open("w") as log:
            self._process = subprocess.Popen(
                ["bash", "-euo", "pipefail", "-c", step.script],
                cwd=self._scratch,
                env={**environment, "out": str(out), "kept": str(record.folder)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=[lock],  # If this program is killed, no other run starts while the step lives on.
            )

    def result(self) -> Result | None:
        """Return how the step has ended, or None if it may go on."""
        status, seconds = self._process.poll(), time.monotonic() - self._begun
        if status is None:
            return Result("FAILED: it took too long", seconds) if seconds > STEP_MAX_S else None
        if status < 0:
            return Result(f"FAILED: killed by signal {-status}", seconds)
        return Result(f"FAILED: exit status {status}" if status else PASSED, seconds)

    def close(self) -> None:
        """End what is left of the step, so that nothing runs beside the next one."""
        deadline = time.monotonic() + CLEAN_UP_MAX_S
        with contextlib.suppress(ProcessLookupError):  # The group is empty.
            os.killpg(self._process.pid, signal.SIGTERM)
            while time.monotonic() < deadline:
                self._process.poll()
                os.killpg(self._process.pid, 0)
                time.sleep(POLL_S)
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        remove(self._scratch)


class Run:
    """Starts steps in their order, and records how they end. A failure holds up only the steps that need its files."""

    def __init__(self, record: Record, environment: Mapping[str, str], lock: int) -> None:
        self._record = record
        self._environment = environment
        self._lock = lock
        self._jobs: list[Job] = []
        self.is_interrupted = False

    def interrupt(self, *_: object) -> None:
        """Handle a signal. An exception could strike between the start of a process and the note of it."""
        self.is_interrupted = True

    def run(self, steps: Sequence[Step]) -> None:
        waiting = list(steps)
        try:
            while (waiting or self._jobs) and not self.is_interrupted:
                if waiting and self._has_room_for(waiting[0]):
                    self._start(waiting.pop(0))
                else:
                    self._collect()
        finally:
            for job in self._jobs:
                job.close()

    def _has_room_for(self, step: Step) -> bool:
        may_join = all(step.is_guest and job.step.is_guest and job.step.name not in step.needs for job in self._jobs)
        return may_join and len(self._jobs) < GUESTS_MAX

    def _start(self, step: Step) -> None:
        self._record.forget(step.name)
        if causes := [cause for check in step.checks if (cause := check())]:
            self._end(step, Result(f"CANNOT RUN: {'; '.join(causes)}"))
        elif missing := [name for name in step.needs if not self._record.has_passed(name)]:
            self._end(step, Result(f"not run: it needs {', '.join(missing)}"))
        else:
            self._record.write(step.name, Result("started, and has not ended"))
            self._jobs.append(Job(step, self._record, self._environment, self._lock))
            say(f"=== {step.name}: {step.purpose}")

    def _collect(self) -> None:
        time.sleep(POLL_S)
        for job in list(self._jobs):
            if result := job.result():
                job.close()
                self._jobs.remove(job)
                if result.outcome != PASSED:
                    log = self._record.log(job.step.name)
                    say("\n".join([*log.read_text(errors="replace").splitlines()[-LOG_LINES:], f"See {log}."]))
                self._end(job.step, result)

    def _end(self, step: Step, result: Result) -> None:
        self._record.write(step.name, result)
        say(f"--- {step.name}: {result.outcome}")


def fill_dist(record: Record, dist: Path) -> None:
    """Replace `dist` as a whole with the files of the release and their checksums."""
    new, previous = record.folder / "dist.new", record.folder / "dist.previous"
    remove(new)
    new.mkdir()
    for step in record.steps:
        for file in record.products(step.name):
            shutil.copy(file, new)
    sums = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in sorted(new.iterdir())]
    (new / "SHA256SUMS").write_text("".join(sums))
    if dist.exists():
        remove(previous)
        dist.rename(previous)
    new.rename(dist)
    remove(previous)


def parse(steps: Sequence[Step], description: str | None) -> argparse.Namespace:
    width = max(len(step.name) for step in steps)
    parser = argparse.ArgumentParser(
        description=description,
        epilog="steps:\n" + "\n".join(f"  {step.name:{width}}  {step.purpose}" for step in steps),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="STEP", help="run these steps (again), and what they still need")
    parser.add_argument("--list", action="store_true", help="show the steps with their results, and run nothing")
    options = parser.parse_args()
    if unknown := set(options.names) - {step.name for step in steps}:
        parser.error(f"there is no step {', '.join(sorted(unknown))}. --list shows the steps.")
    return options


def take_lock(file: Path) -> int:
    lock = os.open(file, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"Another run, or one of its steps, holds {file}. Wait for it, or stop it.")
    return lock


def main(project: Path, steps: Sequence[Step], environment: Mapping[str, str], description: str | None = None) -> int:
    """Do what the command line asks. Return 0 if the named steps have passed, or without names, if all have."""
    options = parse(steps, description)
    commit = git(project, "rev-parse", "HEAD")
    record = Record(project / "build" / "release" / commit, steps)
    if options.list:
        say(f"commit {commit}\n{record.table()}")
        return 0

    record.folder.mkdir(parents=True, exist_ok=True)
    lock = take_lock(record.folder.parent / "lock")
    if changes := git(project, "status", "--porcelain"):
        say(f"These changes are not in the commit, so they are not in the release:\n{changes}\n")
    run = Run(record, {**environment, "project": str(project), "commit": commit}, lock)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # nohup ignores SIGHUP.
            signal.signal(number, run.interrupt)
    run.run(record.to_run(options.names))

    say(f"\ncommit {commit}\n{record.table()}\n")
    if run.is_interrupted:
        say("Interrupted. dist/ is unchanged. Run this again to resume.")
        return 1
    if all(record.has_passed(step.name) for step in steps):
        fill_dist(record, project / "dist")
        say(f"Every step has passed. dist/ now holds {', '.join(sorted(os.listdir(project / 'dist')))}.")
        return 0
    say(f"dist/ is unchanged, because not every step has passed. The logs are in {record.folder}.")
    return 0 if options.names and all(map(record.has_passed, options.names)) else 1
