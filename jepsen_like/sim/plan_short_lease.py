"""What a seed determines about the short lease under `--short-lease`. The rest of its plan is unchanged."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from jepsen_like.sim.plan import Moment, Plan
from raftstore.config.tables import SHORT_LEASE_TIMING

SHORT_MS = (300, 400, 500)
STALLED_DISKS = "stalled_disks"  # the fault in every such seed
STALLS = 2
FIRST_STALL_MS = 10_000  # Gateways are serving by then, even after waiting for a logged lease at startup.


def with_short_lease(plan: Plan, *, has_gateway_timing: bool) -> Plan:
    """Return the plan with a short lease, and with moments at which all disks stall."""
    rng = Random(f"short lease:{plan.seed}")
    lease_ms = rng.choice((plan.timing["lease_ttl_ms"], SHORT_LEASE_TIMING["lease_ttl_ms"]))
    timing = {"lease_ttl_ms": lease_ms, "short_lease_ms": min(rng.choice(SHORT_MS), lease_ms // 2)}
    stalls = [
        Moment(rng.randint(FIRST_STALL_MS, plan.time_limit_ms), STALLED_DISKS, rng.getrandbits(40))
        for _ in range(STALLS if plan.time_limit_ms > FIRST_STALL_MS else 0)
    ]
    return replace(
        plan,
        timing=plan.timing | (SHORT_LEASE_TIMING if has_gateway_timing else timing),
        faults=tuple(sorted((*plan.faults, *stalls))),
    )


def other_short_lease(timing: dict[str, int], rng: Random) -> dict[str, int]:
    """Return a short lease setting that is valid with this timing. It is empty in a run without a short lease."""
    if "short_lease_ms" not in timing:
        return {}
    longest_ms = timing["lease_ttl_ms"] // 2
    return {"short_lease_ms": min(longest_ms, rng.choice((0, *SHORT_MS, longest_ms)))}
