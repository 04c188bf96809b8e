"""The plan of a run in which work costs time. `overload.py` runs it.

A real overload takes tens of thousands of sessions. Here a few dozen stand in for them: each costs hundreds of times as
much, and the limits on the work in one step are as many times smaller.
"""

from __future__ import annotations

from dataclasses import replace
from random import Random

from jepsen_like.sim.bounds import BACKLOG_WORKERS
from jepsen_like.sim.plan import Costs, HostSettings, Plan
from raftstore.config.tables import TimingTable

CLIENTS = 48
HANDLE_MS = (5, 20, 25)  # With the higher ones, a single step for all handles exceeds `loop_stall_max_ms`.
CALL_MS = (1, 3)
CALLBACK_MS = (10, 150, 200)  # With the higher ones, all callbacks in a row exceed WORKER_STUCK_MS.
SCALED_BOUNDS = {
    BACKLOG_WORKERS: (1, 2),
    "raftstore.store.node.host.backlog.SLICE_HANDLES_MAX": (1, 2),
    "raftstore.store.node.host.callbacks.CALLBACKS_AT_ONCE_MAX": (1,),
    "raftstore.store.node.host.slots.CALL_SLOTS_MAX": (1, 2),
    "raftstore.store.node.host.slots.CALL_WAKES_MAX": (1,),
    "raftstore.store.node.workers.queues.WORKER_STARTS_MAX": (1,),
    "raftstore.store.node.workers.worker.WORKER_EVENTS_MAX": (4, 16),
    "raftstore.store.core.peer_exchange.HAND_OVERS_MAX": (4,),
    "raftstore.client.worker.calls.WORKER_BINDS_SENT_MAX": (4, 8),
    "raftstore.client.worker.calls.WORKER_READS_SENT_MAX": (1, 2),
    "raftstore.client.worker.calls.WORKER_WAITING_MAX": (16, 32),  # A wave exceeds both.
}


def with_overload(plan: Plan, rng: Random) -> Plan:
    """Three nodes with the default timing serve a crowd. The plan's own calls and faults are left out."""
    assert plan.host is not None
    costs = Costs(rng.choice(HANDLE_MS), rng.choice(CALL_MS), rng.choice(CALLBACK_MS))
    timing = {key: getattr(TimingTable(), key) for key in plan.timing}
    return replace(
        plan,
        host=HostSettings(has_on_arrival=True, workers=2, costs=costs),
        size=3,
        keys=CLIENTS,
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
