"""Checks that cluster time never passes faster than real time, because no lease could be relied on then.

The wait for the owner of an ended session counts cluster time without what resume batches add to it
(`StateMachine.jumped_ms`). So from one entry to any later one, no more of this time may pass than between the two
moments in which their leaders made them, plus the allowed drift.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from jepsen_like.sim.plan import Plan
from jepsen_like.sim.virtual_time import MILLION, MS, Scheduler
from raftstore.store.raft.seams import LEADER

ROUNDED_MS = 2  # Clocks are rounded down to milliseconds.


class Pace:
    """The entries of one cluster. `look` is called after each event of a process."""

    def __init__(self, plan: Plan, scheduler: Scheduler, violation: Callable[[str, str], None]) -> None:
        # Sticky nodes have no time in common, and some clocks are meant to be worse than allowed.
        self._is_off = plan.is_sticky or plan.beyond_drift
        self._drift_ppm = plan.drift_ppm
        self._scheduler = scheduler
        self._violation = violation
        self._made: dict[tuple[int, int | None], int] = {}  # for an entry and its term, when its leader made it
        self._judged = 0  # the newest entry that was looked at
        self._least_ms: int | None = None  # by how much cluster time was ahead of real time at the slowest entry

    def look(self, core: Any) -> None:
        """Note when a leader makes an entry, and judge its cluster time when somebody first applies it."""
        raft, machine = core.raft, core.replica.machine
        if raft.role == LEADER and raft.journal.last_term == raft.term:
            self._made.setdefault((raft.journal.last_index, raft.term), self._scheduler.now)
        if self._is_off or machine.index <= self._judged:
            return
        self._judged = machine.index
        made_ns = self._made.get((machine.index, core.journal.term_at(machine.index)))
        if made_ns is None:
            return
        real_ms = made_ns * (MILLION + self._drift_ppm) // MILLION // MS
        ahead_ms = machine.clock_ms - machine.jumped_ms - real_ms
        least_ms = ahead_ms if self._least_ms is None else self._least_ms
        if ahead_ms > least_ms + ROUNDED_MS:
            self._violation("pace", f"up to entry {machine.index}, cluster time has gained {ahead_ms - least_ms} ms")
        self._least_ms = min(ahead_ms, least_ms)
