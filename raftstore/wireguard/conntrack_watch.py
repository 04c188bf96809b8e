"""Watches the conntrack table of a gateway whose forwarding depends on it.

**A full table moves nothing.** The same clients would fill the next table too, and each move breaks all connections
through NAT. But a full table also drops probes, pings and the clients' requests, which would look like faults. So while
it is full, the gateway takes no part in the probes, and draws no conclusion from lost pings or unanswered clients.
"""

import time
from collections.abc import Callable

from raftstore.system import conntrack

CONNTRACK = "the check of the conntrack table"  # its name in the log
CONNTRACK_EVERY_S = 1.0  # between two readings of the conntrack table
RELIEVED_SHARE = 0.7  # The warning of a nearly full conntrack table lasts until less than this part is in use.
FULL_FOR_S = 30.0  # A conntrack table counts as full for this long after it last was, so that clients can retry.


class ConntrackWatch:
    """Use it from the event loop. `is_needed` returns whether connections are tracked on this machine."""

    def __init__(self, is_needed: Callable[[], bool]) -> None:
        self._is_needed = is_needed
        self._full_until_s = 0.0
        self._is_nearly_full = False
        self._limit = 0
        self.is_full = False  # as of the last reading

    async def poll(self) -> None:
        """Read the table."""
        self.is_full_now()

    def is_full_now(self) -> bool:
        """Read the table, and return `is_full`. This does not block."""
        usage = conntrack.read_usage() if self._is_needed() else None
        share = 0.0 if usage is None else usage.share
        now_s = time.monotonic()
        if share >= conntrack.FULL_SHARE:
            self._full_until_s = now_s + FULL_FOR_S
        self.is_full = now_s < self._full_until_s
        self._is_nearly_full = share >= (RELIEVED_SHARE if self._is_nearly_full else conntrack.NEARLY_FULL_SHARE)
        if usage is not None and share >= RELIEVED_SHARE:  # A limit that has just been raised is not the one to blame.
            self._limit = usage.limit
        return self.is_full

    def warnings(self) -> list[str]:
        """Warn of a table that is full, or nearly. `status` advises a move, because it knows who could take over."""
        if not self.is_full and not self._is_nearly_full:
            return []
        problem = conntrack.about_table(self._limit, is_full=self.is_full)
        return [f"{problem}; {conntrack.how_to_raise(self._limit)}"]
