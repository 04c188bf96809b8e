"""Replays the run that is stored with each planted defect, and searches for a new seed when one has gone stale.

A run finds a defect if a check that the defect names fails, and the same run passes without the defect.
"""

import multiprocessing
import time
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from typing import NamedTuple

from jepsen_like.history_values import with_seconds
from jepsen_like.sim.detection.findings import FINDINGS, WORDS, Finding
from jepsen_like.sim.mutants import MUTANTS
from jepsen_like.sim.run import Options, Result, run_plan
from jepsen_like.sim.schedules import SCHEDULES, run_schedule

TABLE = "jepsen_like/sim/detection/findings.py"


class Replay(NamedTuple):
    """Whether a run has found a defect."""

    mutant: str
    check: str  # the check that found it; empty if the run does not count
    problem: str  # why the run does not count, and what to do about it
    cpu_s: float


def share_of(names: Sequence[str], turn: int, shares: int) -> Sequence[str]:
    """Return one of `shares` equal parts of the names. That many consecutive turns cover all names."""
    return names[turn % shares :: shares]


def replay(name: str) -> Replay:
    """Run the defect's schedule or stored seed, with the defect and without it."""
    if name not in SCHEDULES and name not in FINDINGS:
        return Replay(name, "", f"It has no schedule, and no finding in {TABLE}. Add one of them.", 0.0)
    return _attempt(name, FINDINGS.get(name))


def replay_all(names: Sequence[str], jobs: int) -> Iterator[Replay]:
    """Replay these defects, and yield the results in the same order."""
    if jobs <= 1:
        yield from map(replay, names)
        return
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from pool.imap(replay, names)


def search(name: str, seeds: Iterable[int]) -> int | None:
    """Return the first of these seeds that finds the defect in its stored scene."""
    return next((seed for seed in seeds if _attempt(name, FINDINGS[name]._replace(seed=seed)).check), None)


def _attempt(name: str, finding: Finding | None) -> Replay:
    """Run this finding, or the defect's schedule if there is none."""
    began = time.process_time()
    if finding is None:
        broken = run_schedule(name, mutant=name)
    else:
        broken = run_plan(finding.scene(finding.seed), Options(mutant=name))
    check, problem = _expected_check(name, broken), ""
    if not check:
        problem = _why_stale(name, broken)
    elif (sound := run_schedule(name) if finding is None else _run_sound(finding)).valid is not True:
        failure = with_seconds(sound.line())
        check, problem = "", f"The run also fails without the defect, so raftstore or the simulator is wrong: {failure}"
    return Replay(name, check, problem, time.process_time() - began)


@cache
def _run_sound(finding: Finding) -> Result:
    """Several defects may share one run."""
    return run_plan(finding.scene(finding.seed))


def _expected_check(name: str, broken: Result) -> str:
    """Return the check that has failed for the right reason, or an empty string."""
    checks, words = MUTANTS[name].noticed_by.split(" or "), WORDS.get(name, "")
    errors = broken.found if broken.valid is False else ()
    return next((check for check, error in errors if check in checks and words in error), "")


def _why_stale(name: str, broken: Result) -> str:
    expected = MUTANTS[name].noticed_by + (f" with the words {WORDS[name]!r}" if name in WORDS else "")
    if name in SCHEDULES:
        direct = SCHEDULES[name].direct
        advice = f"Repair the check, or the schedule {direct.__module__}.{direct.__name__}."
    else:
        advice = f"If the check is intact, `python -m jepsen_like mutants --search {name}` finds a seed for {TABLE}."
    return f"Expected a failure of {expected}, but got: {with_seconds(broken.line())}\n{advice}"
