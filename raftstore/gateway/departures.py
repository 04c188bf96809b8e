"""Tells how far the gate may open while clients are still leaving the data path.

A gateway looks again and again. At each look it first reads the end of its lease, and then finds the clients that are
in its data path and must leave. The gate may open until the end of a lease when all clients have left that were found
at the look which read that lease.

**Why a client that is found later need not be waited for.** The node had applied all that stands before the renewal in
the log when the gateway read the lease. So whatever takes that client away stands behind the renewal, and the other
gateways wait for the end of this very lease before they serve it. The client holds back the later leases only.

So the gate stays open while clients leave without a pause, as long as each one leaves before the lease ends that the
gate has. That leaves each of them about two thirds of `timing.lease_ttl_ms`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Generic, TypeVar

Seen = TypeVar("Seen")


class Departures(Generic[Seen]):
    """The clients that must leave a data path. `Seen` is what a look has read first, such as the end of the lease."""

    def __init__(self) -> None:
        self._looks = 0
        self._last_seen: Seen | None = None
        # For each client the number of the last look that did not find it, and what that look has read.
        self._before: dict[str, tuple[int, Seen | None]] = {}
        self.overdue: list[str] = []  # the clients that hold the gate back, because they were found first
        self.looks_without_progress = 0  # how many looks in a row have found that none of these has left

    def look(self, seen: Seen, must_leave: Iterable[str]) -> Seen | None:
        """Take note of a look. Returns what the newest look has read whose clients have all left, or None."""
        previous_look = self._looks, self._last_seen
        self._before = {client: self._before.get(client, previous_look) for client in must_leave}
        self._looks += 1
        self._last_seen = seen
        oldest, cleared = min(self._before.values(), key=lambda look: look[0], default=(self._looks, seen))
        overdue = sorted(client for client, (number, _) in self._before.items() if number == oldest)
        is_stuck = bool(overdue) and overdue == self.overdue
        self.looks_without_progress = self.looks_without_progress + 1 if is_stuck else 0
        self.overdue = overdue
        return cleared

    def forgive_delay(self) -> None:
        """Begin anew to count the looks without progress."""
        self.looks_without_progress = 0
