"""What a seed determines about its servers: their kind, their variety, their load and their limits.

These choices have their own random generators. They apply only to plans with a host, so no other run depends on them.

The seed decides whether the servers use `keep_alive`, `on_arrival` and `on_release`. Most servers are *varied*
(`hosts/writes.py`), and may use `release_veto=False`. Some of those seeds have dozens of clients, or shrink further
limits. Others are *write-heavy*: their disks are slow, their TTLs are short, and `hosts/value_traffic.py` adds load.

Independently of that, reconnects may race (`hosts/race_traffic.py`), some clients may leave and never return, and
`on_release` may take two or six seconds each time for some clients.
"""

from dataclasses import replace
from random import Random

from jepsen_like.sim.plans.bounds import BACKLOG_WORKERS, HOST_BOUNDS, draw_bounds
from jepsen_like.sim.plans.plan import Costs, HostSettings, Plan, with_faults
from raftstore.config.tables import TimingTable

WORKER_FAULT = "worker"
WORKER_FAULT_EVERY_MS = 2_500
WORKERS_DRAINED = 0.4  # the share of seeds with workers that also get WORKER_DRAINS drains
WORKER_DRAINS = 3

STREAM = "varied hosts 38"  # This name keeps the seeds that `.ci/run` gives to the compiled build plain.
VARIED = 0.8  # the share of seeds with hosts that get any of the following
CROWDED = 0.35  # the share of those with dozens of clients
CROWDS = (24, 36)
CROWD_TTL_MS = 10_000  # With a shorter one, renewals would dominate the run.
SHORT_BACKLOG = 0.7  # the share of crowded seeds in which a node works on few sessions at a time
SMALL_BOUNDS = 0.4
WRITE_HEAVY = 0.4  # the share in which servers save faster than the cluster commits
SLOW_SYNC_MS = 40
SHORT_TTL_MS = 3_000
WITH_RACES = 0.6  # the share of seeds with hosts in which many reconnects race
LEAVERS = (0.0, 0.3, 0.6)
SLOW_RELEASES = (0.0, 0.0, 0.3)

NOTICES_MS = (200, 1_000, 3_000)
# What comes of a notice: the client goes where it is told, stays, or reconnects where it is. Or the callback hangs.
NOTICE_WAYS = ("obey", "obey", "ignore", "return", "hang")
NOTICE_DRAINS = 4
NOTICE_CLIENTS_MIN = 12  # With fewer, most drains would find no handle.

# A real overload takes tens of thousands of sessions. Here a few dozen stand in for them: each costs hundreds of times
# as much, and the limits on the work in one step are as many times smaller.
OVERLOAD_CLIENTS = 48
OVERLOAD_STALL_MAX_MS = 1_000
HANDLE_MS = (5, 20, 25)  # With the higher ones, a single step for all handles exceeds that limit.
CALL_MS = (1, 3)
CALLBACK_MS = (10, 150, 200)  # With the higher ones, all callbacks in a row exceed WORKER_STUCK_MS.
SCALED_BOUNDS = {
    BACKLOG_WORKERS: (1, 2),
    "raftstore.system.backlog.SLICE_HANDLES_MAX": (1, 2),
    "raftstore.host.pacing.CALLBACKS_AT_ONCE_MAX": (1,),
    "raftstore.host.slots.CALL_SLOTS_MAX": (1, 2),
    "raftstore.host.slots.CALL_WAKES_MAX": (1,),
    "raftstore.node.workers.queues.WORKER_STARTS_MAX": (1,),
    "raftstore.node.workers.worker.WORKER_EVENTS_MAX": (4, 16),
    "raftstore.core.peer_exchange.HAND_OVERS_MAX": (4,),
    "raftstore.host.worker.calls.WORKER_BINDS_SENT_MAX": (4, 8),
    "raftstore.host.worker.calls.WORKER_READS_SENT_MAX": (1, 2),
    "raftstore.host.worker.calls.WORKER_WAITING_MAX": (16, 32),  # A wave exceeds both.
    "raftstore.host.slots.HAND_OVER_SLOTS_MAX": (1, 2),
}


def draw_keep_alive(rng: Random) -> bool | None:
    """Return the `keep_alive` of a server. Most pass none."""
    return rng.choices((True, None, False), (3, 6, 1))[0]


def with_host(plan: Plan, rng: Random) -> Plan:
    """The programs are servers built on `SessionHost`."""
    settings = HostSettings(rng.choice((None, 3_000, 10_000)), draw_keep_alive(rng), rng.random() < 0.5)
    # Beyond this bound, a late binding remains in place with no node acting for it.
    bounds = {name: bound for name, bound in plan.bounds.items() if not name.endswith("LATE_BINDINGS_MAX")}
    return replace(
        plan, host=settings, releases=rng.random() < 0.8, follows_recipe=False, has_values=True, bounds=bounds
    )


def with_workers(plan: Plan, rng: Random) -> Plan:
    """The servers are worker processes, several per node, with their own faults."""
    plan = with_host(plan, rng)
    assert plan.host is not None
    plan = replace(plan, host=plan.host._replace(workers=rng.choice((2, 2, 3))))
    drain_rng = Random(f"extra:drains:{plan.seed}")
    if plan.size > 1 and drain_rng.random() < WORKERS_DRAINED:
        plan = with_faults(plan, "drain", WORKER_DRAINS, plan.time_limit_ms - 500, drain_rng)
    return with_faults(plan, WORKER_FAULT, plan.time_limit_ms // WORKER_FAULT_EVERY_MS, plan.time_limit_ms - 500, rng)


def with_claims(plan: Plan, rng: Random) -> Plan:
    """Clients also log in with `replace=False`."""
    assert plan.host is not None
    return replace(plan, host=plan.host._replace(has_claims=True))


def with_ends(plan: Plan, rng: Random) -> Plan:
    """Servers and operators also call `end`."""
    assert plan.host is not None
    return replace(plan, host=plan.host._replace(has_ends=True))


def with_notices(plan: Plan, rng: Random) -> Plan:
    """Servers have `on_notice`, and operators drain more often."""
    assert plan.host is not None
    host = plan.host._replace(notice_ms=rng.choice(NOTICES_MS), notice_ways=NOTICE_WAYS)
    plan = replace(plan, host=host, keys=max(plan.keys, NOTICE_CLIENTS_MIN))
    return with_faults(plan, "drain", NOTICE_DRAINS if plan.size > 1 else 0, plan.time_limit_ms - 500, rng)


def with_overload(plan: Plan, rng: Random) -> Plan:
    """Let three nodes with the default lease serve the crowd of `workers/overload.py`, and no other load or faults."""
    assert plan.host is not None
    costs = Costs(rng.choice(HANDLE_MS), rng.choice(CALL_MS), rng.choice(CALLBACK_MS))
    timing = {key: getattr(TimingTable(), key) for key in plan.timing} | {"loop_stall_max_ms": OVERLOAD_STALL_MAX_MS}
    return replace(
        plan,
        host=HostSettings(has_on_arrival=True, workers=2, costs=costs),
        size=3,
        keys=OVERLOAD_CLIENTS,
        ops=(),
        faults=(),
        timing=timing,
        drift_ppm=min(plan.drift_ppm, timing["max_clock_drift_ppm"] * 99 // 100),
        sessions=plan.sessions | {"ttl_default_ms": 600_000, "reattach_window_ms": 600_000},
        bounds={name: rng.choice(values) for name, values in SCALED_BOUNDS.items()},
        sync_max_ms=2,
        gather_ms=0,
        clients_leave=0.0,
        packets_per_s=0.1,
        is_upgraded=False,
        has_promises=False,
        leaves_broken=False,
    )


def with_varied_hosts(plan: Plan) -> Plan:
    """Return the plan with the choices that apply only to runs with hosts."""
    if plan.host is None or plan.host.costs or Random(f"{STREAM}:{plan.seed}").random() >= VARIED:
        return plan
    plan = replace(plan, host=plan.host._replace(is_varied=True))
    for add in (_with_small_bounds, _with_crowd):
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


def with_awkward_clients(plan: Plan) -> Plan:
    """Let the clients of some seeds race, leave for good, or be slow to release."""
    if plan.host is None or plan.host.costs:
        return plan
    rng = Random(f"hosts:with_awkward_clients:{plan.seed}")
    has_races = rng.random() < WITH_RACES
    host = plan.host._replace(has_races=has_races, leavers=rng.choice(LEAVERS), slow_releases=rng.choice(SLOW_RELEASES))
    return replace(plan, host=host)


def _with_small_bounds(plan: Plan, rng: Random) -> Plan:
    return replace(plan, bounds=plan.bounds | draw_bounds(rng, HOST_BOUNDS)) if rng.random() < SMALL_BOUNDS else plan


def _with_crowd(plan: Plan, rng: Random) -> Plan:
    assert plan.host is not None
    if rng.random() >= CROWDED:
        return plan
    backlog = {BACKLOG_WORKERS: rng.choice(HOST_BOUNDS[BACKLOG_WORKERS])} if rng.random() < SHORT_BACKLOG else {}
    host = plan.host._replace(ttl_ms=plan.host.ttl_ms and CROWD_TTL_MS)
    return replace(plan, keys=rng.choice(CROWDS), host=host, bounds=plan.bounds | backlog)
