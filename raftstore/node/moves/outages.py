"""Computes how long a node should wait after an outage before it automatically takes over from other nodes.

While the cluster commits nothing, no node can renew its lease, and healthy nodes look just like dead ones. Afterwards
they come back one by one. TCP doubles its timeout with each retransmission, so a node may be late by as long as the
outage lasted. A node detects an outage because its own renewal was late, and then waits for the same length of time
again.

A follower's crash delays no renewal. A leader's crash delays it by one election. After such a short delay a node waits
only half as long, and the dead leader's lease outlasts the election and that wait together, so neither takeover is
delayed. With a short lease, the lease heartbeats take the place of renewals, and no election delays them.

An outage that is as short as one election looks like a leader's crash. If leases are short, it can therefore still cost
a healthy node its sessions.

No safety guarantee depends on this module.
"""

from raftstore.config import ClusterConfig
from raftstore.config.tables import TimingTable
from raftstore.core.renewals import lease_heartbeat_interval_ms, renewal_interval_ms

# The longest that a node waits after an outage for others to renew their leases before it takes over. By then, a
# connection attempt that started during the outage has ended, and the next one has started.
WAIT_MAX_MS = 3_500
WAIT_AT_START_MS = 1_000  # A process that has just started does not know whether there was an outage.
USUAL_DELAY_MS = 200  # A renewal is sent on the next tick, so a delay up to this long is not an outage.


class Outages:
    """Watches this node's lease renewals on its monotonic clock. Only the node's event loop uses it."""

    def __init__(self) -> None:
        self._lease_until_ms = 0
        self._due_ms: int | None = None  # when the next renewal is due, or None before the first lease
        self._election_ms = 0  # the longest delay that one election explains
        self._wait_until_ms = 0

    def wait_ms(self, now_ms: int) -> int:
        """Return how long to wait from now on. While this node's own renewal is late, the outage is not over."""
        return max(self._wait_until_ms - now_ms, self._wait_for_delay_ms(now_ms))

    def note_lease(self, until_ms: int, now_ms: int, config: ClusterConfig) -> None:
        """Record when this node's lease expires, which is 0 without one."""
        if until_ms and until_ms != self._lease_until_ms:
            self._wait_until_ms = now_ms + self.wait_ms(now_ms)
            self._lease_until_ms = until_ms
            self._due_ms = until_ms - _reserve_ms(config.timing)
            self._election_ms = config.timing.election_timeout_max_ms + USUAL_DELAY_MS

    def _wait_for_delay_ms(self, now_ms: int) -> int:
        if self._due_ms is None:
            return WAIT_AT_START_MS
        delay_ms = now_ms - self._due_ms
        if delay_ms <= USUAL_DELAY_MS:
            return 0
        return min(delay_ms // 2 if delay_ms <= self._election_ms else delay_ms, WAIT_MAX_MS)


def _reserve_ms(timing: TimingTable) -> int:
    """Return how much of a lease is left when it is time to extend it."""
    if timing.short_lease_ms:
        return timing.short_lease_ms - lease_heartbeat_interval_ms(timing.short_lease_ms)
    return timing.lease_ttl_ms - renewal_interval_ms(timing.lease_ttl_ms)
