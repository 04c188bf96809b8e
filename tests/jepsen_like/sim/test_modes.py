"""Tests of `floating` and `balanced` mode in the simulator. Each defect must be noticed by its check."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import cache
from random import Random
from typing import NamedTuple

import pytest

from jepsen_like.sim.defects_modes import MODE_MUTANTS, MODE_OF
from jepsen_like.sim.plan import Plan, draw
from jepsen_like.sim.plan_gateways import calm
from jepsen_like.sim.run import Options, Result, plan_of, run_plan
from jepsen_like.sim.virtual_time import MS

pytestmark = pytest.mark.slow

SEEDS = range(10)


class Scene(NamedTuple):
    """A small, quiet run that exposes a defect, and the check that notices it."""

    names: str
    check: str
    seconds: int = 12


SCENES = {
    "owner-insists-on-a-client": Scene("moves", "not_fetched"),
    "fetched-client-installed-twice": Scene("moves", "needless_end"),
    "drain-releases-at-once": Scene("drains", "needless_end"),
    "clients-leave-with-the-address": Scene("drains", "drain"),
    "address-not-taken-over": Scene("blackout", "detour"),
    "former-holder-announces": Scene("moves", "without_address"),
    "fetched-before-the-announcement": Scene("moves", "without_address"),
    "anybody-serves-clients": Scene("blackout", "without_address"),
    "holder-fetches-nobody": Scene("moves", "not_fetched"),
    "takeover-spreads-clients": Scene("blackout", "detour"),
    "announced-only-once": Scene("late_request", "unserved"),
    "unannounced-address-stays": Scene("refused_for_good", "unserved"),
    "failed-repetition-moves": Scene("refused_holder", "needless_move", seconds=20),
    "warm-behind-an-open-gate": Scene("moves", "two_gateways"),
    "clients-pass-with-the-probes": Scene("moves", "two_gateways"),
    "probes-pass-for-ever": Scene("moves", "standby"),
    "foreign-warm-clients-forgotten": Scene("moves", "two_gateways"),
    "look-from-before-the-switch": Scene("moves", "two_gateways"),
    "foreign-client-holds-all-up": Scene("moves", "gate_shut"),
    "called-before-the-gate-opens": Scene("blackout", "standby"),
    "warm-without-a-release": Scene("moves", "standby"),
    "removed-client-stays-warm": Scene("removals", "standby"),
    "drain-pushes-at-once": Scene("roaming drains", "drain", seconds=17),
    "drained-gateway-stays-ready": Scene("drains", "drain"),
    "handshake-lets-packets-pass": Scene("rehash", "two_gateways"),
    "hint-is-a-proof": Scene("strangers", "without_proof"),
    "proof-used-again": Scene("rehash", "without_proof"),
    "proof-never-expires": Scene("roaming sick", "without_proof", seconds=30),
    "hints-ignored": Scene("roaming blackout", "unserved", seconds=17),
    "calls-without-a-pause": Scene("strangers", "calls"),
    "unhealthy-gateway-fetches": Scene("sick", "unfit_fetch"),
    "takeover-left-to-fetches": Scene("roaming blackout", "unserved", seconds=17),
}


def scene_plan(mode: str, names: str, seconds: int, seed: int) -> Plan:
    usual = replace(draw(seed, time_limit_s=seconds, workload="gateway"), mode=mode)
    plan = calm(usual, Random(seed), names.split(), has_hooks=False)
    return replace(plan, clients=12, change_ms=20, timing=plan.timing | {"lease_ttl_ms": 1_500})


@cache
def sound_run(mode: str, names: str, seconds: int, seed: int) -> Result:
    """The run without a defect, which several defects share."""
    return run_plan(scene_plan(mode, names, seconds, seed))


@pytest.mark.plain
@pytest.mark.parametrize("mutant", MODE_MUTANTS)
def test_a_scene_fails_only_with_its_defect(mutant: str) -> None:
    """One of a few seeds shows the defect, and the same run passes without it."""
    names, check, seconds = SCENES[mutant]
    for seed in SEEDS:
        run = MODE_OF[mutant], names, seconds, seed
        if check in dict(run_plan(scene_plan(*run), Options(mutant=mutant)).found):
            assert sound_run(*run).valid is True, sound_run(*run).line()
            return
    pytest.fail(f"{check} has not noticed the defect")


@pytest.mark.plain
def test_a_client_that_goes_back_and_forth_is_noticed() -> None:
    """The run continues after the first proof is reused, which another check notices earlier."""
    plan = replace(scene_plan("balanced", "rehash", 12, 0), clients=2)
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
