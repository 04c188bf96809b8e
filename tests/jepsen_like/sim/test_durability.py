"""A lost write must be found in the history, and not only because a node happens to stop."""

import pytest

from jepsen_like.sim.schedules import run_schedule


@pytest.mark.plain
@pytest.mark.parametrize("name", ["acknowledge-before-sync", "leader-counts-itself-before-sync"])
def test_the_check_of_acknowledged_writes_finds_one_that_a_power_cut_has_lost(name):
    broken = run_schedule(name, mutant=name)
    errors = [error for check, error in broken.found if check == "acknowledged"]
    assert any("acknowledged, but has 0 transitions" in error for error in errors), broken.line()
