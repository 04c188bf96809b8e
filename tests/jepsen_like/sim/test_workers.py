"""Tests of the simulator's workers."""

import pytest

from jepsen_like.sim.detection.replay import replay
from jepsen_like.sim.run import Options, plan_of, run_plan, run_seed
from jepsen_like.sim.schedules.script import Schedule
from jepsen_like.sim.schedules.workers import KEPT_ALIVE, LONG_NS, WORKERS, Stage, steady_saves


def has_workers(seed):
    host = plan_of(seed, Options()).host
    return host is not None and host.workers >= 2


@pytest.mark.plain
@pytest.mark.parametrize("name", ["deadline-counts-from-the-answer", "deadline-trusts-the-nodes-clock"])
def test_a_deadline_allows_for_a_late_response_and_for_drift(name):
    """These two rules keep two handles from being live at once, so the quick suite runs their schedules."""
    assert replay(name).problem == ""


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


def test_steady_saves_cost_a_handle_neither_its_renewals_nor_its_logout():
    result = run_plan(KEPT_ALIVE, script=Schedule(KEPT_ALIVE, steady_saves).script)
    reached = result.stats["reached"]
    assert (reached.get("handle TTL_EXPIRED"), reached.get("logout ok")) == (None, 1)
    assert reached["save ok"] > 200
    assert result.valid is True, result.line()


def test_a_fair_share_of_seeds_has_workers():
    assert 4 < sum(map(has_workers, range(100))) < 20


@pytest.mark.parametrize("seed", [59, 328, 508, 722])
def test_seeds_that_run_with_their_own_extras_keep_their_course(seed):
    assert not has_workers(seed)
