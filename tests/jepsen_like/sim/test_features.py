"""Tests of features that only some seeds use."""

from collections.abc import Callable
from itertools import islice

import pytest

from jepsen_like.sim.plans.plan import REVOKE, Plan, draw
from jepsen_like.sim.run import run_plan
from raftstore.protocol.ops import BULK_ENTRY_BYTES_MIN

pytestmark = pytest.mark.slow

SECONDS = 15
TRIES = 20  # seeds that have the feature

HAS: dict[str, Callable[[Plan], bool]] = {
    "promise": lambda plan: plan.has_promises,
    "bulk change": lambda plan: plan.entry_bytes >= BULK_ENTRY_BYTES_MIN,
    "value": lambda plan: plan.has_values,
    "revocation": lambda plan: REVOKE in plan.fault_kinds,
}


def plans_with(feature):
    """The first plans of ordinary seeds that have this feature and three nodes."""
    plans = (draw(seed, time_limit_s=SECONDS) for seed in range(1_000))
    return islice((plan for plan in plans if plan.size == 3 and HAS[feature](plan)), TRIES)


@pytest.mark.parametrize("feature", HAS)
def test_ordinary_seeds_reach_the_feature(feature):
    for result in map(run_plan, plans_with(feature)):
        assert result.valid is True, result.line()
        if result.stats["reached"].get(feature):
            return
    pytest.fail(f"none of {TRIES} seeds has reached it")
