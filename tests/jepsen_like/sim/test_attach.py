"""Tests of the simulator's clients that race with `attach`. The check must notice each defect, and pass without it."""

from __future__ import annotations

from dataclasses import replace
from functools import cache

import pytest

from jepsen_like.sim.defects_attach import ATTACH_MUTANTS
from jepsen_like.sim.plan import Moment
from jepsen_like.sim.run import Options, run_plan
from jepsen_like.sim.schedules import SCHEDULES
from jepsen_like.sim.script import quiet_plan

pytestmark = pytest.mark.slow

SEEDS = range(12)
SECONDS = 10

WORDS = {
    "attach-always-creates": "although it had create=False",
    "expected-epoch-ignored": "although it expected epoch",
    "attach-creates-with-defaults": "created a session with the",
    "newest-request-gives-up": "although its nonce was unused",
    "loser-called-a-replay": "had a fresh nonce at its first read",
    "loser-left-in-doubt": "definitely had no effect",
    "repetition-called-a-replay": "repeated the last request at the owner",
    "older-request-goes-first": "a call with a higher nonce waited",
    "used-nonce-goes-on": "although its nonce was used up",
    "deadline-always-blamed": "DEADLINE_PASSED) ended after",
    "replay-leaves-no-trace": "left no trace",
}


def races(seed):
    """A short run in which nearly all callers are clients that arrive, while owners are cut off."""
    ops = tuple(Moment(at_ms, "op", seed * 100_000 + at_ms) for at_ms in range(1_500, SECONDS * 1_000, 120))
    faults = tuple(Moment(at_ms, "isolate", seed * 100_000 + at_ms) for at_ms in (3_000, 7_000))
    plan = replace(quiet_plan(lease_ttl_ms=1_200), seed=seed, time_limit_ms=SECONDS * 1_000, ops=ops, faults=faults)
    return replace(plan, arrivals=0.9, keys=3, begins_again=0.5, packets_per_s=1.0)


@cache
def sound(seed):
    return run_plan(races(seed))


@pytest.mark.plain
@pytest.mark.parametrize("mutant", [name for name in ATTACH_MUTANTS if name not in SCHEDULES])
def test_races_fail_only_with_a_defect(mutant):
    for seed in SEEDS:
        found = run_plan(races(seed), Options(mutant=mutant)).found
        if any(check == "attach_rules" and WORDS[mutant] in error for check, error in found):
            assert sound(seed).valid is True, sound(seed).line()
            return
    pytest.fail("the defect was not noticed")
