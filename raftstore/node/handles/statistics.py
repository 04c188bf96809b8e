"""What the clients of a node's hosts experience: how long each call takes, and why handles end.

`Node.status()` reports both, and the metrics come from there. Every label comes from a fixed set, because each of its
values costs Prometheus a series.
"""

import asyncio
import threading
from collections import Counter, defaultdict
from functools import partial
from itertools import count
from typing import Literal

from raftstore.core.replica import BUCKETS_S, Histogram
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.host.end_reasons import EndReason
from raftstore.status import HistogramStatus
from raftstore.system.clock import Clock
from raftstore.types import Reason

CallName = Literal["login", "get", "reconnect", "end"]

CALL_BUCKETS_S = (*BUCKETS_S, 10.0, 20.0, 60.0)  # A call may wait for an election, and then for a lost owner's lease.


class HostStatistics:
    """Any thread may record a call. Everything else runs on the node's event loop."""

    def __init__(self, clock: Clock) -> None:
        self.now_ns = clock.now_ns
        self._lock = threading.Lock()  # for `_calls`
        self._calls: defaultdict[tuple[str, str], Histogram] = defaultdict(partial(Histogram, CALL_BUCKETS_S))
        self._ends: Counter[str] = Counter()
        # A `get` that does not wait takes a few microseconds, so a clock or a lock would slow it noticeably. It only
        # takes a number for its outcome, which is atomic.
        self.instant_gets = {str(outcome): count().__next__ for outcome in ("ok", *Reason)}
        self.count_instant_get = self.instant_gets["ok"]
        self._numbers_seen: Counter[str] = Counter()  # by outcome, how many `histograms` has accounted for

    def record(self, call: CallName, problem: BaseException | None, duration_ns: int) -> None:
        """Record a call that has raised `problem`, or has succeeded."""
        outcome = "ok" if problem is None else _outcome_of(problem)
        with self._lock:
            self._calls[call, outcome].observe_ns(duration_ns)

    def count_end(self, reason: str | None) -> None:
        """Count a handle that has ended. A program's own reasons are free text, so they share one label."""
        self._ends[reason if type(reason) is EndReason else "other"] += 1

    def counters(self) -> dict[str, int]:
        """Return the entries for `Status.counters`."""
        return {f"handles_ended:{reason}": ends for reason, ends in sorted(self._ends.items())}

    def histograms(self) -> dict[str, HistogramStatus]:
        """Return the entries for `Status.histograms`."""
        with self._lock:
            for outcome, take_number in self.instant_gets.items():
                number = take_number()  # This is the only way to read the count, and does not stand for a call.
                if calls_since := number - self._numbers_seen[outcome]:
                    self._calls["get", outcome].observe_instant(calls_since)
                self._numbers_seen[outcome] = number + 1
            calls = sorted(self._calls.items())
            return {f"host_call_seconds:{call}:{outcome}": one.as_dict() for (call, outcome), one in calls}


def _outcome_of(problem: BaseException) -> str:
    if isinstance(problem, (Rejected, Unavailable)):
        return str(problem.reason)
    if isinstance(problem, OutcomeUnknown):
        return "unknown"
    return "cancelled" if isinstance(problem, asyncio.CancelledError) else "error"
