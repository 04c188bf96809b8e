"""A handle and a data path that relies on `promise` take turns in the simulator."""

import pytest

from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules.promises import beside_a_host, client_moves_to_the_host
from jepsen_like.sim.schedules.script import Schedule


@pytest.mark.parametrize("workers", [0, 2])
def test_a_handle_follows_the_last_promise(workers):
    plan = beside_a_host(workers)
    result = run_plan(plan, script=Schedule(plan, client_moves_to_the_host).script)
    assert result.valid is True, result.line()
    assert result.stats["reached"]["promise"] > 0
