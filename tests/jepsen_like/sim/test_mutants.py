"""Each schedule passes without its defect. `jepsen_like mutants --replay` shows that it fails with the defect."""

import pytest

from jepsen_like.sim.schedules import SCHEDULES, run_schedule

pytestmark = pytest.mark.slow

# Some defects share a schedule.
DISTINCT = {(repr(schedule.plan), schedule.direct): name for name, schedule in SCHEDULES.items()}.values()


@pytest.mark.plain
@pytest.mark.parametrize("name", DISTINCT)
def test_a_schedule_passes_without_its_defect(name):
    sound = run_schedule(name)
    assert sound.valid is True, sound.line()
