"""Tests of `floating` and `balanced` mode in the simulator."""

from __future__ import annotations

from collections import Counter

import pytest

from jepsen_like.sim.run import Options, plan_of, run_plan
from jepsen_like.sim.scenes import calm
from jepsen_like.sim.virtual_time import MS

pytestmark = pytest.mark.slow


@pytest.mark.plain
def test_a_client_that_goes_back_and_forth_is_noticed() -> None:
    """The run continues after the first proof is reused, which another check notices earlier."""
    plan = calm("rehash", "balanced", clients=2)(0)
    result = run_plan(plan, Options(mutant="proof-used-again"), lambda run: run.world.scheduler.run_until(12_000 * MS))
    assert "back_and_forth" in dict(result.found)


@pytest.mark.parametrize("mode", ["floating", "balanced"])
def test_a_mode_under_all_faults_passes_and_repeats(mode: str) -> None:
    """The same seed gives the same history."""
    plans = (plan_of(seed, Options(12, workload="gateway", mode=mode)) for seed in range(100))
    plan = next(plan for plan in plans if not plan.is_calm and plan.size == 3)
    first, second = run_plan(plan), run_plan(plan)
    assert first.valid is True, first.line()
    assert first.digest == second.digest


def test_the_seed_chooses_a_mode_unless_one_is_given() -> None:
    """Hooks support only `shared`. Naming the mode that a seed would choose anyway changes nothing."""
    options = Options(5, workload="gateway")
    plans = [plan_of(seed, options) for seed in range(150)]
    modes = Counter(plan.mode for plan in plans if not plan.has_hooks)
    assert len(modes) == 3 and min(modes.values()) > modes.total() // 5
    assert {plan.mode for plan in plans if plan.has_hooks} == {"shared"}
    assert plans == [plan_of(plan.seed, options._replace(mode=plan.mode)) for plan in plans]
    assert not any(plan_of(seed, options._replace(mode="floating")).has_hooks for seed in range(20))
