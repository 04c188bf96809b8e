"""Tests of `floating` and `balanced` mode in the simulator."""

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from jepsen_like.sim.detection.scenes import calm
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.run import Options, plan_of, run_plan
from raftstore.gateway.reconciler import Reconciler

pytestmark = pytest.mark.slow


@pytest.mark.plain
def test_a_client_that_goes_back_and_forth_is_noticed() -> None:
    """The run continues after the first proof is reused, which another check notices earlier."""
    plan = calm("rehash", "balanced", clients=2)(0)
    result = run_plan(plan, Options(mutant="proof-used-again"), lambda run: run.world.scheduler.run_until(12_000 * MS))
    assert "back_and_forth" in dict(result.found)


def test_a_lost_endpoint_is_not_excused_if_its_gateway_had_time_to_renew(monkeypatch) -> None:
    """A gateway without a gate loses power. Without the outage that follows, it is back before its sessions expire."""
    plan = plan_of(831231340, Options(workload="gateway"))
    plan = replace(plan, faults=tuple(fault for fault in plan.faults if fault.kind != "outage"))
    assert run_plan(plan).valid is True

    monkeypatch.setattr(Reconciler, "_bind_again", lambda *_: asyncio.sleep(1))
    assert "has no tunnel" in dict(run_plan(plan).found).get("unserved", "")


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
