"""How often nodes renew their leases. No promise depends on this file.

A node without power has between the *reserve* and a whole lease left, and its clients wait for that long. A living node
has only the reserve for an election or a stalled disk. So a short lease is renewed so often that the reserve stays.

Each renewal is written to all disks. To keep frequent ones cheap, all nodes send them at the same cluster times, and
the leader puts them into one entry (`LeaderDuties`).
"""

from __future__ import annotations

RESERVE_MS = 800  # It is what a lease of 1,200 ms has left when a third has passed.
RENEWAL_INTERVAL_MIN_MS = 100


def renewal_interval_ms(lease_ms: int) -> int:
    """Return after how long a lease of this length is renewed."""
    return min(lease_ms // 3, max(RENEWAL_INTERVAL_MIN_MS, lease_ms - RESERVE_MS))


def are_frequent(lease_ms: int) -> bool:
    """Return whether such a lease is renewed before a third of it has passed."""
    return renewal_interval_ms(lease_ms) < lease_ms // 3


def until_next_round_ms(lease_ms: int, sent_at_ms: int) -> int:
    """Return how long after a frequent renewal the next one is due. `sent_at_ms` is the cluster time of the first.

    That time is an estimate. So a renewal that seems to have left a little before a round belongs to that round.
    """
    interval_ms = renewal_interval_ms(lease_ms)
    last_round = (sent_at_ms + interval_ms // 4) // interval_ms
    return (last_round + 1) * interval_ms - sent_at_ms
