"""Extras that some seeds add to their plan. The `--with` option overrides the choice.

Each extra has its own random generator, so a seed without it runs as if the extra did not exist.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from random import Random
from typing import NamedTuple

from jepsen_like.sim.plan import RESTORE, UPGRADE, HostSettings, Moment, Plan
from jepsen_like.sim.plan_overload import with_overload
from raftstore.members import LEVEL_MAX
from raftstore.protocol.ops import HANDLES_LEVEL

SHORT_STALL = "short_stall"
SHORT_STALLS = 8
WORKER_FAULT = "worker"
WORKER_FAULT_EVERY_MS = 2_500
WORKERS_DRAINED = 0.4  # the share of seeds with workers that also get WORKER_DRAINS drains
WORKER_DRAINS = 3
FIRST_FAULT_MS = 2_000
OVERLOAD = "overload"
CLAIMS = "claims"
CLONE = "clone"
CLONE_EVERY_MS = 5_000


class Extra(NamedTuple):
    """An extra: the share of seeds that have it, the plans that support it, and how it changes them."""

    share: float
    fits: Callable[[Plan], bool]
    add: Callable[[Plan, Random], Plan]


def _with_faults(plan: Plan, kind: str, count: int, last_ms: int, rng: Random) -> Plan:
    last_ms = max(FIRST_FAULT_MS, last_ms)
    faults = [Moment(rng.randint(FIRST_FAULT_MS, last_ms), kind, rng.getrandbits(40)) for _ in range(count)]
    return replace(plan, faults=tuple(sorted((*plan.faults, *faults))))


def _with_short_stalls(plan: Plan, rng: Random) -> Plan:
    """Event loops stall for about `loop_stall_max_ms`, which the watchdog may miss."""
    return _with_faults(plan, SHORT_STALL, SHORT_STALLS, plan.time_limit_ms - 500, rng)


def upgraded_from(plan: Plan, level: int, rng: Random) -> Plan:
    """Return the plan with a cluster that starts at this protocol level, and is then upgraded."""
    if not plan.is_upgraded:
        plan = _with_faults(plan, UPGRADE, 1, plan.time_limit_ms // 3, rng)
    return replace(plan, is_upgraded=True, old_release=level)


def _with_old_level(plan: Plan, rng: Random) -> Plan:
    """The cluster starts at the previous protocol level with the policy "terminate", and is then upgraded."""
    return replace(upgraded_from(plan, LEVEL_MAX - 1, rng), policy="terminate", takeover="manual")


def _with_host(plan: Plan, rng: Random) -> Plan:
    """The programs are servers built on `SessionHost`."""
    settings = HostSettings(rng.choice((None, 3_000, 10_000)), rng.random() < 0.5, rng.random() < 0.5)
    # Beyond this bound, a late binding remains in place with no node acting for it.
    bounds = {name: bound for name, bound in plan.bounds.items() if not name.endswith("LATE_BINDINGS_MAX")}
    return replace(
        plan, host=settings, releases=rng.random() < 0.8, follows_recipe=False, has_values=True, bounds=bounds
    )


def _with_workers(plan: Plan, rng: Random) -> Plan:
    """The servers are worker processes, several per node, with their own faults."""
    plan = _with_host(plan, rng)
    assert plan.host is not None
    plan = replace(plan, host=plan.host._replace(workers=rng.choice((2, 2, 3))))
    drain_rng = Random(f"extra:drains:{plan.seed}")
    if plan.size > 1 and drain_rng.random() < WORKERS_DRAINED:
        plan = _with_faults(plan, "drain", WORKER_DRAINS, plan.time_limit_ms - 500, drain_rng)
    return _with_faults(plan, WORKER_FAULT, plan.time_limit_ms // WORKER_FAULT_EVERY_MS, plan.time_limit_ms - 500, rng)


def _with_claims(plan: Plan, rng: Random) -> Plan:
    """Clients also log in with `replace=False`."""
    assert plan.host is not None
    return replace(plan, host=plan.host._replace(has_claims=True))


def _with_clones(plan: Plan, rng: Random) -> Plan:
    """Copies of members' machines start. A copy of a sole node meets no peer, so the cluster has at least three."""
    plan = replace(plan, size=max(plan.size, 3))
    return _with_faults(plan, CLONE, plan.time_limit_ms // CLONE_EVERY_MS, plan.time_limit_ms - 500, rng)


def _can_host(plan: Plan) -> bool:
    return plan.workload == "mix" and plan.old_release >= HANDLES_LEVEL


def _can_be_upgraded(plan: Plan) -> bool:
    return plan.workload == "mix" and RESTORE not in plan.fault_kinds


EXTRAS = {
    "short-stalls": Extra(0.15, lambda plan: not plan.has_gateways, _with_short_stalls),
    "old-level": Extra(0.1, _can_be_upgraded, _with_old_level),
    "host": Extra(0.3, _can_host, _with_host),
    "workers": Extra(0.12, _can_host, _with_workers),
    OVERLOAD: Extra(0.15, lambda plan: plan.host is not None and plan.host.workers > 0, with_overload),
    CLAIMS: Extra(0.4, lambda plan: plan.host is not None and not plan.host.costs, _with_claims),
    CLONE: Extra(0.0, lambda plan: not plan.is_sticky, _with_clones),
}


def with_extras(plan: Plan, names: Collection[str] | None) -> Plan:
    """Add the named extras, or the seed's choice if `names` is None. Extras that do not fit the plan are skipped."""
    if names is not None and OVERLOAD in names:
        names = {*names, "workers"}
    if names is not None and CLAIMS in names and "workers" not in names:
        names = {*names, "host"}
    for name, extra in EXTRAS.items():
        rng = Random(f"extra:{name}:{plan.seed}")
        is_drawn = rng.random() < extra.share
        if (is_drawn if names is None else name in names) and extra.fits(plan):
            plan = extra.add(plan, rng)
    return plan
