"""Internal limits of the product that no test load would reach, unless a seed makes them very small.

The behavior beyond each limit is defined, so every guarantee must also hold with these values. The constants are
patched for the duration of one run. This also works in a compiled build, except that the Raft limits keep their
defaults there.

`REMEMBERED_OPS_MAX` is not included. It must exceed the number of operations that one node may have pending, and no
simulated load would reach such a value.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from importlib import import_module
from random import Random
from typing import Any

from jepsen_like.sim.defects import patched
from raftstore.store.core import core

CONSTANTS: dict[str, tuple[int, ...]] = {  # the dotted path of each constant, and the small values to choose from
    "raftstore.store.ownership.sessions.UNPACKED_KEPT": (0, 1, 3),
    "raftstore.store.ownership.sessions.PACK_MIN": (1,),
    "raftstore.store.ownership.sessions.MERGE_MIN": (1,),
    "raftstore.store.ownership.sessions.MERGE_PER_PACKED": (0, 1),
    "raftstore.store.ownership.events.RECENT_EVENTS_MAX": (1, 5),
    "raftstore.store.ownership.sweep.PAGE_SESSIONS": (1, 2),
    "raftstore.store.ownership.sweep.VISITS_MAX": (2, 5),
    "raftstore.store.core.proposals.GROUPS_IN_FLIGHT_MAX": (1, 2),
    "raftstore.store.core.replica.LATE_BINDINGS_MAX": (0, 1),
    "raftstore.store.core.replica.TRIES_AT_ONCE_MAX": (1,),
    "raftstore.store.core.leader.ENTRIES_IN_FLIGHT_MAX": (1, 2),
    "raftstore.store.core.leader.FORWARDED_GROUPS_MAX": (1, 2),
    "raftstore.store.node.session_lists.SESSIONS_AT_ONCE": (1,),
    "raftstore.store.node.session_lists.SCAN_BATCH": (1,),
    "raftstore.store.core.proposals.DECIDED_OPS_MAX": (1,),
    "raftstore.store.core.peer_exchange.READS_WAITING_MAX": (1, 3),
    "raftstore.store.core.replica.COMPARE_EVERY_MS": (100, 60_000),
    "raftstore.store.core.agreement.SUMS_KEPT": (1, 3),
    "raftstore.store.raft.messages.HELD_MESSAGES_MAX": (10, 30),  # an election sends one to each peer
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
USUAL = {
    "raftstore.store.core.replica.COMPARE_EVERY_MS": 2_000
}  # applied to all seeds, because runs last less than a minute
CHANCE = 0.3  # probability that a given bound is small, in a seed that has small bounds


def draw_bounds(rng: Random) -> dict[str, int]:
    """Choose some of the bounds, and a small value for each."""
    return {name: rng.choice(values) for name, values in (CONSTANTS | RAFT_BOUNDS).items() if rng.random() < CHANCE}


@contextmanager
def small_bounds(bounds: Mapping[str, int]) -> Iterator[None]:
    """Temporarily apply these bounds to the product."""
    bounds = {**USUAL, **bounds}
    of_raft = {name: value for name, value in bounds.items() if name in RAFT_BOUNDS}
    usual = vars(core)["raft_timing"]

    def raft_timing(*configs: Any) -> Any:
        return replace(usual(*configs), **of_raft)

    with ExitStack() as stack:
        for name in bounds.keys() - of_raft.keys():
            module, _, constant = name.rpartition(".")
            stack.enter_context(patched(import_module(module), constant, bounds[name]))
        if of_raft:
            stack.enter_context(patched(core, "raft_timing", raft_timing))
        yield
