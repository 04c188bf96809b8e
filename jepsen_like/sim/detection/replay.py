"""Replays the run that is stored with each planted defect, and searches for a new seed when one has gone stale.

A run finds a defect if a check that the defect names fails, and the same run passes without the defect.
"""

import multiprocessing
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache, partial
from itertools import chain
from typing import NamedTuple

from jepsen_like.history_values import with_seconds
from jepsen_like.sim.detection.findings import FINDINGS, WORDS, Finding
from jepsen_like.sim.mutants import MUTANTS
from jepsen_like.sim.plans.plan import Plan
from jepsen_like.sim.run import Options, Result, run_plan
from jepsen_like.sim.schedules import SCHEDULES, Schedule, run_schedule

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
    [result] = _replay_group([name])
    return result


def replay_all(names: Sequence[str], jobs: int) -> Iterator[Replay]:
    """Replay these defects. Many share a run, which then has to pass only once without any of them."""
    groups = _grouped_by_run(names)
    if jobs <= 1:
        yield from chain.from_iterable(map(_replay_group, groups))
        return
    with multiprocessing.get_context("fork").Pool(jobs) as pool:
        yield from chain.from_iterable(pool.imap(_replay_group, groups))


def search(name: str, seeds: Iterable[int]) -> int | None:
    """Return the first of these seeds that finds the defect in its stored scene."""
    for seed in seeds:
        finding = FINDINGS[name]._replace(seed=seed)
        if _attempt(name, finding, partial(_run, name, finding)).check:
            return seed
    return None


def _grouped_by_run(names: Sequence[str]) -> list[list[str]]:
    """Compare the plans, because equal scenes may be different functions. A plan cannot be hashed."""
    runs: list[Plan | Schedule | None] = []
    groups: defaultdict[int, list[str]] = defaultdict(list)
    for name in names:
        finding = FINDINGS.get(name)
        run = SCHEDULES.get(name) if finding is None else finding.scene(finding.seed)
        if run not in runs:
            runs.append(run)
        groups[runs.index(run)].append(name)
    return list(groups.values())


def _replay_group(names: Sequence[str]) -> list[Replay]:
    """Replay defects that have the same run."""
    run_sound = cache(partial(_run, names[0], FINDINGS.get(names[0])))
    return [_attempt(name, FINDINGS.get(name), run_sound) for name in names]


def _attempt(name: str, finding: Finding | None, run_sound: Callable[[], Result]) -> Replay:
    if finding is None and name not in SCHEDULES:
        return Replay(name, "", f"It has no schedule, and no finding in {TABLE}. Add one of them.", 0.0)
    began = time.process_time()
    broken = _run(name, finding, mutant=name)
    check, problem = _expected_check(name, broken), ""
    if not check:
        problem = _why_stale(name, broken)
    elif (sound := run_sound()).valid is not True:
        failure = with_seconds(sound.line())
        check, problem = "", f"The run also fails without the defect, so raftstore or the simulator is wrong: {failure}"
    return Replay(name, check, problem, time.process_time() - began)


def _run(name: str, finding: Finding | None, mutant: str | None = None) -> Result:
    """Run this finding, or the defect's schedule if there is none."""
    if finding is None:
        return run_schedule(name, mutant)
    return run_plan(finding.scene(finding.seed), Options(mutant=mutant))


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
