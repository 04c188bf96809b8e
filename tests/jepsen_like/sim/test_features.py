"""Tests of features that only some seeds use. Seeds must reach them, and the checks must notice their defects."""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import NamedTuple

import pytest

from jepsen_like.sim.plan import REVOKE, Plan, draw
from jepsen_like.sim.run import Options, run_plan
from raftstore.ops import BULK_ENTRY_BYTES_MIN

pytestmark = pytest.mark.slow

SECONDS = 15
TRIES = 20  # seeds that have the feature

HAS: dict[str, Callable[[Plan], bool]] = {
    "promise": lambda plan: plan.has_promises,
    "bulk change": lambda plan: plan.entry_bytes >= BULK_ENTRY_BYTES_MIN,
    "value": lambda plan: plan.has_values,
    "revocation": lambda plan: REVOKE in plan.fault_kinds,
}


class Defect(NamedTuple):
    """The feature that a defect breaks, and the check that notices it."""

    feature: str
    check: str


DEFECTS = {
    "promise-not-awaited": Defect("promise", "promise"),
    "bulk-change-cut-short": Defect("bulk change", "shared_table"),
    "value-lost-in-a-move": Defect("value", "linearizable"),
    "value-not-replaced": Defect("value", "linearizable"),
    "value-survives-the-end": Defect("value", "linearizable"),
    "revocations-not-kept": Defect("revocation", "revocation"),
    "majority-revoked": Defect("revocation", "revocation"),
}


def plans_with(feature):
    """The first plans of ordinary seeds that have this feature and three nodes."""
    plans = (draw(seed, time_limit_s=SECONDS) for seed in range(1_000))
    return islice((plan for plan in plans if plan.size == 3 and HAS[feature](plan)), TRIES)


@pytest.mark.plain
@pytest.mark.parametrize("mutant", DEFECTS)
def test_a_seed_reaches_the_feature_and_fails_only_with_its_defect(mutant):
    feature, check = DEFECTS[mutant]
    for plan in plans_with(feature):
        if check in dict(run_plan(plan, Options(mutant=mutant)).found):
            sound = run_plan(plan)
            assert sound.valid is True, sound.line()
            assert sound.stats["reached"][feature] > 0
            return
    pytest.fail(f"{check} has not noticed the defect")
