"""What a seed determines about its servers beyond their kind: their variety, their load and their limits.

These choices have their own random generators. They apply only to plans with a host, so no other run depends on them.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from jepsen_like.sim.bounds import BACKLOG_WORKERS, HOST_BOUNDS, draw_bounds
from jepsen_like.sim.plan import RESTORE, Plan
from jepsen_like.sim.plan_extras import upgraded_from
from raftstore.protocol.ops import HANDLES_LEVEL

STREAM = "varied hosts 38"  # This name keeps the seeds that `.ci/run` gives to the compiled build plain.
VARIED = 0.8  # the share of seeds with hosts that get any of the following
CROWDED = 0.35  # the share of those with dozens of clients
CROWDS = (24, 36)
CROWD_TTL_MS = 10_000  # With a shorter one, renewals would dominate the run.
SHORT_BACKLOG = 0.7  # the share of crowded seeds in which a node works on few sessions at a time
SMALL_BOUNDS = 0.4
UPGRADED = 0.15  # the share that starts at the last protocol level without handles
WRITE_HEAVY = 0.4  # the share in which servers save faster than the cluster commits
SLOW_SYNC_MS = 40
SHORT_TTL_MS = 3_000


def with_varied_hosts(plan: Plan) -> Plan:
    """Return the plan with the choices that apply only to runs with hosts."""
    if plan.host is None or plan.host.costs or Random(f"{STREAM}:{plan.seed}").random() >= VARIED:
        return plan
    plan = replace(plan, host=plan.host._replace(is_varied=True))
    for add in (_with_small_bounds, _with_crowd, _with_upgrade):
        plan = add(plan, Random(f"hosts:{add.__name__}:{plan.seed}"))
    return plan


def with_heavy_writes(plan: Plan) -> Plan:
    """Let some varied servers save steadily, with a short TTL. On slow disks, few saves outpace the commits."""
    rng = Random(f"hosts:_with_heavy_writes:{plan.seed}")
    if plan.host is None or not plan.host.is_varied or rng.random() >= WRITE_HEAVY:
        return plan
    ttl_ms = CROWD_TTL_MS if plan.keys in CROWDS else SHORT_TTL_MS
    host = plan.host._replace(is_write_heavy=True, keep_alive=True, ttl_ms=ttl_ms)
    return replace(plan, host=host, sync_max_ms=max(plan.sync_max_ms, SLOW_SYNC_MS))


def _with_small_bounds(plan: Plan, rng: Random) -> Plan:
    return replace(plan, bounds=plan.bounds | draw_bounds(rng, HOST_BOUNDS)) if rng.random() < SMALL_BOUNDS else plan


def _with_crowd(plan: Plan, rng: Random) -> Plan:
    assert plan.host is not None
    if rng.random() >= CROWDED:
        return plan
    backlog = {BACKLOG_WORKERS: rng.choice(HOST_BOUNDS[BACKLOG_WORKERS])} if rng.random() < SHORT_BACKLOG else {}
    host = plan.host._replace(ttl_ms=plan.host.ttl_ms and CROWD_TTL_MS)
    return replace(plan, keys=rng.choice(CROWDS), host=host, bounds=plan.bounds | backlog)


def _with_upgrade(plan: Plan, rng: Random) -> Plan:
    if rng.random() >= UPGRADED or RESTORE in plan.fault_kinds:
        return plan
    return upgraded_from(plan, HANDLES_LEVEL - 1, rng)
