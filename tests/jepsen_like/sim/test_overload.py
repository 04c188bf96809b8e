"""Tests of the runs in which work costs time."""

import gc

import pytest

from jepsen_like.sim.run import Options, plan_of, run_seed
from jepsen_like.sim.workers.overload import OverloadLoad


def run(seed, seconds, mutant=None):
    """A run that fails ends with callbacks that have not started. They must cause no warning."""
    result = run_seed(seed, Options(seconds, extras=("overload",), mutant=mutant))
    gc.collect()
    return result


@pytest.mark.slow
@pytest.mark.plain
def test_arrivals_settle_only_if_they_are_paced():
    """The stored finding of this defect is a lost deadline. This is the other way in which it shows."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(OverloadLoad, "_lapsed", lambda self, worker: None)  # That finding would end the run first.
        found = run(10, 35, "arrivals-not-paced").found
    assert any(check == "overload" and "arrivals do not settle" in error for check, error in found), found
    sound = run(10, 35)
    assert sound.valid is True, sound.line()
    assert sound.stats["reached"]["overload settled"] > 0


@pytest.mark.slow
def test_a_wave_fills_a_workers_line():
    result = run(0, 15)
    assert result.valid is True, result.line()
    assert result.stats["reached"]["worker's line is full"] > 0


@pytest.mark.slow
def test_a_client_logs_in_again_if_a_pause_of_its_node_has_ended_its_session():
    result = run_seed(1, Options(15, extras=("overload", "default-stall-limit")))
    assert result.valid is True, result.line()
    assert result.stats["reached"].get("overload ended a session")
    assert result.stats["reached"].get("overload settled")


def test_only_some_seeds_with_workers_are_overloaded():
    hosts = [plan_of(seed, Options(10)).host for seed in range(300)]
    overloaded = [host for host in hosts if host is not None and host.costs is not None]
    assert 0 < len(overloaded) < 15
    assert all(host.workers for host in overloaded)
