"""Tests of the simulator's workers. `test_sim_mutants.py` shows that each schedule passes without its defect."""

import pytest

from jepsen_like.sim.defects_workers import WORKER_MUTANTS
from jepsen_like.sim.run import Options, plan_of, run_seed
from jepsen_like.sim.schedules import run_schedule

TWO_LIVE = "are both live"
WORDS = {
    "release-not-confirmed": "had not released it",
    "failed-release-costs-all-sessions": "whose deadline had not passed",
    "lost-worker-costs-the-others": "whose deadline had not passed",
    "dead-worker-keeps-its-sessions": "neither detached nor handed on",
}


def has_workers(seed):
    host = plan_of(seed, Options()).host
    return host is not None and host.workers >= 2


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize("mutant", WORKER_MUTANTS)
def test_a_defect_is_noticed_for_the_right_reason(mutant):
    found = run_schedule(mutant, mutant=mutant).found
    wanted = WORKER_MUTANTS[mutant].noticed_by, WORDS.get(mutant, TWO_LIVE)
    assert any(check == wanted[0] and wanted[1] in error for check, error in found), found


@pytest.mark.slow
def test_a_seed_with_workers_repeats_itself():
    first, second = (run_seed(1, Options(12, extras=("workers",))) for _ in range(2))
    assert first.valid is True, first.line()
    assert first.digest == second.digest
    assert any(what.startswith("worker ") for what in first.stats["reached"])


def test_a_fair_share_of_seeds_has_workers():
    assert 4 < sum(map(has_workers, range(100))) < 20


@pytest.mark.parametrize("seed", [59, 328, 508, 722, 510700364])
def test_seeds_that_run_with_their_own_extras_keep_their_course(seed):
    assert not has_workers(seed)
