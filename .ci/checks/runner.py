"""Runs steps as the command line asks, and records how they end."""

import argparse
import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from checks.record import PASSED, Record, Result, Step

CLEAN_UP_MAX_S = 20  # A step that is stopped has this long to clean up. Then it is killed.
SHARING_MAX = 2  # So many steps that can share the machine run at once. Further ones wait.
POLL_S = 0.02
FAILURE_LINES = 40  # So much of the end of a failed step's log is shown, after as many of pytest's error lines.


def say(text: str) -> None:
    print(text, flush=True)  # noqa: T201


def remove(folder: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(folder)


def excerpt(log: Path, result: Result) -> list[str]:
    """Return the lines of a step's log that say how it has ended."""
    lines = log.read_text(errors="replace").strip().splitlines()
    if result.outcome == PASSED:
        return lines[-1:]
    errors = [line for line in lines[:-FAILURE_LINES] if line.startswith(("E   ", "_ ", "__"))]
    return [*errors[:FAILURE_LINES], *lines[-FAILURE_LINES:], f"See {log}."]


class Job:
    """A running step, in a process group of its own."""

    def __init__(self, step: Step, record: Record, environment: Mapping[str, str], lock: int) -> None:
        self.step = step
        out = record.folder / step.name
        remove(out)
        out.mkdir()
        self._scratch = Path(tempfile.mkdtemp(prefix="raftstore-step-"))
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
            return Result("FAILED: it took too long", seconds) if seconds > self.step.timeout_s else None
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
    """Starts steps in their order, and records how they end."""

    def __init__(self, record: Record, environment: Mapping[str, str], lock: int) -> None:
        self._record = record
        self._environment = environment
        self._lock = lock
        self._jobs: list[Job] = []
        self._has_failure = False
        self.is_interrupted = False

    def interrupt(self, *_: object) -> None:
        """Handle a signal. An exception could strike between the start of a process and the note of it."""
        self.is_interrupted = True

    def run(self, steps: Sequence[Step], *, fails_fast: bool) -> None:
        """A failure holds up the steps that need its files, or with `fails_fast` all that have not started."""
        waiting = list(steps)
        try:
            while (waiting or self._jobs) and not self.is_interrupted:
                if waiting and self._has_room_for(waiting[0]):
                    self._start(waiting.pop(0))
                else:
                    self._collect()
                if fails_fast and self._has_failure:
                    waiting.clear()
        finally:
            for job in self._jobs:
                job.close()

    def _has_room_for(self, step: Step) -> bool:
        running = [job.step for job in self._jobs]
        may_join = all(step.shares_machine and each.shares_machine and each.name not in step.needs for each in running)
        return may_join and len(running) < SHARING_MAX

    def _start(self, step: Step) -> None:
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
                for line in excerpt(self._record.log(job.step.name), result):
                    say(line)
                self._end(job.step, result)

    def _end(self, step: Step, result: Result) -> None:
        self._record.write(step.name, result)
        if result.outcome != PASSED:
            self._has_failure = True
        say(f"--- {step.name}: {result.outcome}")


def parse(program: str, description: str | None, steps: Sequence[Step], is_all_or_nothing: bool) -> argparse.Namespace:
    width = max(len(step.name) for step in steps)
    parser = argparse.ArgumentParser(
        prog=program,
        description=description,
        epilog="steps:\n" + "\n".join(f"  {step.name:{width}}  {step.purpose}" for step in steps),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="STEP", help="run these steps (again), and what they still need")
    parser.add_argument("--list", action="store_true", help="show the steps with their results, and run nothing")
    parser.add_argument("--fresh", action="store_true", help="first forget the results of all these steps")
    parser.add_argument("--without", action="append", default=[], metavar="STEP", help="leave this step out")
    options = parser.parse_args()
    if options.without and (options.names or is_all_or_nothing):
        parser.error(
            "this needs every step" if is_all_or_nothing else "name either steps to run, or steps to leave out"
        )
    if unknown := {*options.names, *options.without} - {step.name for step in steps}:
        parser.error(f"there is no step {', '.join(sorted(unknown))}. --list shows the steps.")
    return options


def take_lock(file: Path) -> int:
    lock = os.open(file, os.O_WRONLY | os.O_CREAT, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit(f"Another run, or one of its steps, holds {file}. Wait for it, or stop it.")
    return lock


def main(
    program: str,
    description: str | None,
    record: Record,
    environment: Mapping[str, str],
    *,
    resumes: bool = True,
    fails_fast: bool = False,
    then: Callable[[Record], None] | None = None,
) -> int:
    """Do what the command line asks. Return 0 if the named steps have passed, or without names, if all have.

    Unless it `resumes`, a run without names reuses no result. `then` is called if every step has passed.
    """
    options = parse(program, description, record.steps, is_all_or_nothing=then is not None)
    if options.list:
        say(record.table())
        return 0

    begun = time.monotonic()
    record.folder.mkdir(parents=True, exist_ok=True)
    lock = take_lock(record.folder / "lock")
    if options.fresh or not (resumes or options.names):
        for step in record.steps:
            record.forget(step)
    copy = record.folder / "source"
    remove(copy)
    record.source.copy_to(copy)

    run = Run(record, {**environment, "source": str(copy), "commit": record.source.commit}, lock)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # nohup ignores SIGHUP.
            signal.signal(number, run.interrupt)
    chosen = [step for step in record.to_run(options.names) if step.name not in options.without]
    for step in chosen:  # If the run ends early, an earlier result must not stand in for one that was asked for.
        record.forget(step)
    run.run(chosen, fails_fast=fails_fast)

    say(f"\n{record.table()}\n\nThis run took {time.monotonic() - begun:.0f} s. The logs are in {record.folder}.")
    if run.is_interrupted:
        say("Interrupted.")
        return 1
    if all(record.has_passed(step.name) for step in record.steps):
        say("Every step has passed.")
        if then is not None:
            then(record)
        return 0
    if options.names and all(map(record.has_passed, options.names)):
        say("The named steps have passed, but others remain.")
        return 0
    if options.without and all(record.has_passed(step.name) or step.name in options.without for step in record.steps):
        say(f"Every step has passed, except those that were left out: {', '.join(options.without)}.")
        return 0
    say("FAILED: not every step has passed.")
    return 1
