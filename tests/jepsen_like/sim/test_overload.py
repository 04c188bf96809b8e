"""Tests of the runs in which work costs time. The checks must notice each defect, and pass without it."""

import gc
import warnings

import pytest

from jepsen_like.sim.defects_workers import OVERLOAD_MUTANTS
from jepsen_like.sim.run import Options, plan_of, run_seed

LOAD_ALONE = "lost its deadline to load alone"
CASES = (  # a defect, how it shows, the duration of a run in seconds, and the seeds to try
    ("arrivals-not-paced", LOAD_ALONE, 15, (10, 12, 5)),
    ("arrivals-not-paced", "arrivals do not settle", 35, (166, 311, 190)),
    ("worker-lost-in-one-step", LOAD_ALONE, 10, (24, 25, 26)),
    ("deadline-amid-the-slices", "before the release event", 10, (30, 1, 6)),
)


def run(seed, seconds, mutant=None):
    """A run that fails ends with callbacks that have not started."""
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        result = run_seed(seed, Options(seconds, extras=("overload",), mutant=mutant))
        gc.collect()
    return result


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize(("mutant", "words", "seconds", "seeds"), CASES)
def test_a_seed_fails_only_with_a_defect(mutant, words, seconds, seeds):
    for seed in seeds:
        found = run(seed, seconds, mutant).found
        if any(check == OVERLOAD_MUTANTS[mutant].noticed_by and words in error for check, error in found):
            sound = run(seed, seconds)
            assert sound.valid is True, sound.line()
            assert sound.stats["reached"]["overload settled"] > 0
            return
    pytest.fail("the defect was not noticed")


def test_each_defect_has_a_case():
    assert {mutant for mutant, *_ in CASES} == OVERLOAD_MUTANTS.keys()


def test_only_some_seeds_with_workers_are_overloaded():
    hosts = [plan_of(seed, Options(10)).host for seed in range(300)]
    overloaded = [host for host in hosts if host is not None and host.costs is not None]
    assert 0 < len(overloaded) < 15
    assert all(host.workers for host in overloaded)
