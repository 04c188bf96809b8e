"""Internal limits of the product that no test load would reach, unless a seed makes them very small.

The behavior beyond each limit is defined, so every guarantee must also hold with these values. The constants are
patched for the duration of one run. This also works in a compiled build, except that the Raft limits keep their
defaults there.

tests/jepsen_like/sim/test_bounds.py fails if a limit is neither listed here nor exempt there. Add a new one at
the end of `HOST_BOUNDS`, because any other change alters the run of every seed with small bounds.
"""

import sys
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from importlib import import_module
from random import Random
from types import ModuleType
from typing import Any

from jepsen_like.sim.patching import patched
from raftstore.core import core

CONSTANTS: dict[str, tuple[int, ...]] = {  # the dotted path of each constant, and the small values to choose from
    "raftstore.ownership.sessions.UNPACKED_KEPT": (0, 1, 3),
    "raftstore.ownership.sessions.PACK_MIN": (1,),
    "raftstore.ownership.sessions.MERGE_MIN": (1,),
    "raftstore.ownership.sessions.MERGE_PER_PACKED": (0, 1),
    "raftstore.ownership.events.RECENT_EVENTS_MAX": (1, 5),
    "raftstore.ownership.due_calendar.EMPTY_SLOTS_MAX": (1, 2),
    "raftstore.ownership.sweep.VISITS_MAX": (2, 5),
    "raftstore.core.proposals.GROUPS_IN_FLIGHT_MAX": (1, 2),
    "raftstore.core.replica.LATE_BINDINGS_MAX": (0, 1),
    "raftstore.core.replica.TRIES_AT_ONCE_MAX": (1,),
    "raftstore.core.leader.ENTRIES_IN_FLIGHT_MAX": (1, 2),
    "raftstore.core.leader.FORWARDED_GROUPS_MAX": (1, 2),
    "raftstore.node.requests.scans.SESSIONS_AT_ONCE": (1,),
    "raftstore.node.requests.scans.SCAN_BATCH": (1,),
    "raftstore.core.proposals.DECIDED_OPS_MAX": (1,),
    "raftstore.core.peer_exchange.READS_WAITING_MAX": (1, 3),
    "raftstore.core.replica.COMPARE_EVERY_MS": (100, 60_000),
    "raftstore.core.agreement.SUMS_KEPT": (1, 3),
    "raftstore.raft.messages.HELD_MESSAGES_MAX": (10, 30),  # an election sends one to each peer
}
RAFT_BOUNDS: dict[str, tuple[int, ...]] = {  # fields of `RaftTiming`
    "apply_entries_max": (1, 2, 3),
    "apply_bytes_max": (1, 500),
    "inflight_appends_max": (1, 2),
    "lone_entry_bytes_max": (0, 100_000),
    "reads_max": (1, 3),
    "snapshot_chunk_bytes": (100, 512),
    "snapshot_window_chunks": (1, 2),
}
BACKLOG_WORKERS = "raftstore.system.backlog.BACKLOG_WORKERS_MAX"
UNSENT_BYTES = "raftstore.protocol.worker_wire.WORKER_UNSENT_BYTES_MAX"
LIMITS = "limits."  # the prefix of a key in `cluster.conf`, which `Plan.config` applies
HOST_BOUNDS: dict[str, tuple[int, ...]] = {  # more of all kinds, which only seeds with hosts choose from
    BACKLOG_WORKERS: (1, 1, 2, 4),
    UNSENT_BYTES: (4_096,),
    "raftstore.protocol.worker_wire.WORKER_CALLS_MAX": (3, 8),
    "raftstore.node.workers.worker.WORKER_LOGOUTS_MAX": (1,),
    "raftstore.node.workers.worker.WORKER_EVENTS_MAX": (1, 2),
    "raftstore.node.workers.queues.WORKER_STARTS_MAX": (1, 2),
    "raftstore.host.slots.CALL_SLOTS_MAX": (1, 4),
    "raftstore.node.handles.binding.SESSION_CALLS_MAX": (1, 2),
    "raftstore.system.backlog.SLICE_HANDLES_MAX": (1, 2),
    "raftstore.host.pacing.CALLBACKS_AT_ONCE_MAX": (1, 2),
    "raftstore.node.handles.writes.HANDLE_SAVES_MAX": (1, 2),
    "raftstore.system.bridge.INBOX_MAX": (4, 16),
    "raftstore.node.moves.bulk_moves.BULK_SESSIONS_MAX": (1, 3),
    "raftstore.node.moves.drain.PARTS_AT_ONCE": (1,),
    "raftstore.node.moves.takeover.BULKS_AT_ONCE": (1,),
    "raftstore.node.requests.listing.LISTINGS_MAX": (1,),
    "raftstore.node.requests.listing.IDS_AT_ONCE": (1, 3),
    "raftstore.node.requests.listing.RECORDS_AT_ONCE": (1, 3),
    "raftstore.node.requests.listing.EVENTS_AT_ONCE_MAX": (1, 3),
    "raftstore.node.serving.releaser.UNRELEASED_SHOWN_MAX": (1,),
    "raftstore.node.event_log.SECURITY_EVENTS_MAX": (1,),
    "raftstore.core.membership.REQUESTS_MAX": (1,),
    "raftstore.core.peer_exchange.HAND_OVERS_MAX": (1, 2),
    "raftstore.core.proposals.UNKNOWN_OPS_MAX": (2, 8),
    "raftstore.core.proposals.PRIORITY_OPS_MAX": (2, 8),
    "raftstore.ownership.sessions.PAGE_IDS_MAX": (2, 4),
    "raftstore.ownership.sessions.CHANGED_MAX": (1, 4),
    "raftstore.ownership.snapshot.SLICE_RECORDS": (1, 5),
    "raftstore.ownership.frozen_map.RECENT_CHANGES_MAX": (1, 2),
    "raftstore.audit.trail.GROUP_EVENTS": (1, 8),
    "raftstore.audit.trail.GROUP_EVENTS_MAX": (8, 32),
    "raftstore.audit.lines.RENDER_SLICE_EVENTS": (1, 3),
    "raftstore.storage.writer.BACKLOG_BYTES_MAX": (2_000, 20_000),
    "inflight_bytes_max": (1, 2_000),
    "limits.pending_ops_max": (4, 16),
    "limits.batch_ops_max": (1, 3),
    "raftstore.host.slots.CALL_WAKES_MAX": (1, 2),
    "raftstore.host.worker.calls.WORKER_BINDS_SENT_MAX": (1, 2),
    "raftstore.host.worker.calls.WORKER_READS_SENT_MAX": (1,),
    "raftstore.host.worker.calls.WORKER_WAITING_MAX": (1, 4),
    "raftstore.node.handles.release.REPEATS_AT_ONCE_MAX": (1,),
    "raftstore.host.release_window.WINDOW_MIN": (1,),
    "raftstore.node.handles.refusals.REFUSAL_LINES_MAX": (1,),
    "raftstore.node.handles.reconciler.DETACHES_AT_ONCE_MAX": (1,),
    "raftstore.system.throttle.THROTTLE_STARTS_MAX": (1, 2),
    "raftstore.host.slots.HAND_OVER_SLOTS_MAX": (1, 4),
    "raftstore.host.release_window.WINDOW_MAX": (1, 2),
    "raftstore.node.moves.bulk_moves.GATHER_ITERATIONS_MAX": (1,),
    "raftstore.host.slots.END_SLOTS_MAX": (1, 2),
    "raftstore.host.worker.calls.WORKER_ENDS_SENT_MAX": (1,),
    "raftstore.host.worker.calls.WORKER_PAGES_SENT_MAX": (1,),
    "raftstore.host.slots.LISTING_SLOTS_MAX": (1,),
    "raftstore.node.handles.holder.PAGE_SESSIONS_MAX": (1, 3),
    "raftstore.node.serving.kept_values.SAVES_AT_ONCE": (1,),
    "raftstore.core.hand_over_messages.ROWS_MAX": (1, 2),
    "raftstore.node.moves.notices.NOTICES_PER_STEP_MAX": (1, 3),
    "raftstore.node.moves.notices.NOTICE_LOOKS_MAX": (1, 3),
    "raftstore.node.calls.driver.BATCH_CALLS_MAX": (1, 3),
}
# Seeds without hosts shrink the original of this copy, and the pinned ones among them need the copy as it is.
KEPT_COPIES = ("raftstore.node.serving.lease_regained.LATE_BINDINGS_MAX",)
USUAL = {"raftstore.core.replica.COMPARE_EVERY_MS": 2_000}  # applied to all seeds, because runs last less than a minute
CHANCE = 0.3  # probability that a given bound is small, in a seed that has small bounds


def draw_bounds(rng: Random, choices: Mapping[str, tuple[int, ...]] = CONSTANTS | RAFT_BOUNDS) -> dict[str, int]:
    """Choose some of the bounds, and a small value for each."""
    return {name: rng.choice(values) for name, values in choices.items() if rng.random() < CHANCE}


@contextmanager
def small_bounds(bounds: Mapping[str, int]) -> Iterator[None]:
    """Temporarily apply these bounds to the product."""
    bounds = {name: value for name, value in {**USUAL, **bounds}.items() if not name.startswith(LIMITS)}
    of_raft = {name: value for name, value in bounds.items() if "." not in name}
    usual = vars(core)["raft_timing"]

    def raft_timing(*configs: Any) -> Any:
        return replace(usual(*configs), **of_raft)

    with ExitStack() as stack:
        for name in bounds.keys() - of_raft.keys():
            module, _, constant = name.rpartition(".")
            for holder in _holders(import_module(module), constant):
                stack.enter_context(patched(holder, constant, bounds[name]))
        if of_raft:
            stack.enter_context(patched(core, "raft_timing", raft_timing))
        yield


def _holders(origin: ModuleType, constant: str) -> list[ModuleType]:
    """Return the module that defines a constant, and the product's modules that have imported it by name."""
    return [
        module
        for name, module in list(sys.modules.items())
        if name.startswith("raftstore.")
        and vars(module).get(constant) is getattr(origin, constant)
        and f"{name}.{constant}" not in KEPT_COPIES
    ]
