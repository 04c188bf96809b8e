"""Checks that cluster time never runs faster than real time, which would make every lease unreliable.

The wait for the owner of an ended session is measured in cluster time, excluding what resume batches add
(`StateMachine.jumped_ms`). Between any two entries, that time must not advance by more than the real time between their
creation, plus the allowed drift.
"""

from collections.abc import Callable
from typing import Any

from jepsen_like.sim.machine.virtual_time import MILLION, MS, Scheduler
from jepsen_like.sim.plans.plan import Plan
from raftstore.raft.pysyncobj_adapter import LEADER

ROUNDED_MS = 2  # Clocks are rounded down to milliseconds.


class Pace:
    """Tracks the entries of one cluster. `poll` is called after each event of a process."""

    def __init__(self, plan: Plan, scheduler: Scheduler, violation: Callable[[str, str], None]) -> None:
        # Sticky nodes do not share a clock, and some runs exceed the allowed drift on purpose.
        self._is_off = plan.is_sticky or plan.beyond_drift
        self._drift_ppm = plan.drift_ppm
        self._scheduler = scheduler
        self._violation = violation
        self._made: dict[tuple[int, int | None], int] = {}  # when each entry was created, by index and term
        self._judged = 0  # the newest entry checked so far
        self._least_ms: int | None = None  # the smallest lead of cluster time over real time at any entry

    def poll(self, core: Any) -> None:
        """Record when a leader creates an entry, and check its cluster time when it is first applied."""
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
