"""Tests of the simulator's workers. `test_mutants.py` shows that each schedule passes without its defect."""

import pytest

from jepsen_like.sim.defects_workers import WORKER_MUTANTS
from jepsen_like.sim.run import Options, plan_of, run_plan, run_seed
from jepsen_like.sim.schedules import run_schedule
from jepsen_like.sim.schedules_workers import LONG_NS, WORKERS, Stage
from jepsen_like.sim.script import Schedule

TWO_LIVE = "are both live"
WORDS = {
    "deadline-without-the-events": "before the release event",
    "release-not-confirmed": "had not released it",
    "failed-release-costs-all-sessions": "whose deadline had not passed",
    "lost-worker-costs-the-others": "whose deadline had not passed",
    "dead-worker-keeps-its-sessions": "neither detached nor reassigned",
    "detach-spares-the-handle": "but its handle lives",
    "saves-race-each-other": "which is older than",
    "no-arrival-after-a-pause": "is not offered",
    "late-last-value-ignored": "still unsaved",
    "last-value-waits-for-a-move": "still unsaved",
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
def test_a_seed_with_workers_is_repeatable():
    first, second = (run_seed(1, Options(12, extras=("workers",))) for _ in range(2))
    assert first.valid is True, first.line()
    assert first.digest == second.digest
    assert any(what.startswith("worker ") for what in first.stats["reached"])


@pytest.mark.slow
@pytest.mark.parametrize("mutant", [None, pytest.param("release-not-confirmed", marks=pytest.mark.plain)])
def test_a_drain_waits_for_a_paused_worker(mutant):
    def drain(run):
        stage = Stage(run)
        stage.serve(stage.sibling, "login", slot=1)
        stage.worker.pause(LONG_NS)
        run.world.steer(stage.node, stage.node.node.drain)
        sessions = stage.node.core.replica.machine.sessions
        keys = [client.key for client in stage.load.clients]
        run.until("both have left", lambda: all(sessions.get(key).owner != stage.node.node_id for key in keys))
        stage.serve(stage.distant, "reconnect")
        run.world.steer(stage.node, stage.node.node.undrain)

    result = run_plan(WORKERS, Options(mutant=mutant), Schedule(WORKERS, drain).script)
    assert result.valid is (mutant is None), result.line()


def test_a_fair_share_of_seeds_has_workers():
    assert 4 < sum(map(has_workers, range(100))) < 20


@pytest.mark.parametrize("seed", [59, 328, 508, 722, 510700364])
def test_seeds_that_run_with_their_own_extras_keep_their_course(seed):
    assert not has_workers(seed)
