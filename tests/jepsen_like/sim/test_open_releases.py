"""A release must close once the faults have ended."""

import pytest

from jepsen_like.sim.ending import Ending
from jepsen_like.sim.schedules import run_schedule
from jepsen_like.sim.schedules.open_releases import OPEN_RELEASE_SCHEDULES


@pytest.mark.slow
@pytest.mark.plain
@pytest.mark.parametrize("defect", OPEN_RELEASE_SCHEDULES)
def test_only_the_end_of_a_run_convicts_a_release_that_a_fault_has_left_open(monkeypatch, defect):
    [(check, error)] = run_schedule(defect, defect).found
    assert check == "open_release" and "after the faults" in error
    monkeypatch.setattr(Ending, "_releases_close", lambda self: True)
    assert run_schedule(defect, defect).found == ()
