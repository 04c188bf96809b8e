"""How often nodes renew their leases. No safety guarantee depends on this file.

A node that loses power has between the *reserve* and a full lease left, and its clients wait that long. A live node has
only the reserve to ride out an election or a stalled disk. A lease of about a second is therefore renewed often enough
to preserve the reserve.

Each renewal is written to all disks. To keep frequent ones cheap, all nodes send them at the same cluster times, and
the leader puts them into one entry (`LeaderDuties`).

With an in-memory short lease (short_lease.py), the logged lease is long and only has to outlast stalled disks. It is
renewed in such rounds too, four times per lease duration.
"""

RESERVE_MS = 800  # what remains of a 1,200 ms lease after a third of it has passed
RENEWAL_INTERVAL_MIN_MS = 100
HEARTBEATS_PER_LEASE = 5


def lease_heartbeat_interval_ms(short_lease_ms: int) -> int:
    """Return how often a node asks for a short lease of this length."""
    return max(1, short_lease_ms // HEARTBEATS_PER_LEASE)


def renewal_interval_ms(lease_ms: int, short_lease_ms: int = 0) -> int:
    """Return the renewal interval for a logged lease of this length."""
    if short_lease_ms:
        return lease_ms // 4
    return min(lease_ms // 3, max(RENEWAL_INTERVAL_MIN_MS, lease_ms - RESERVE_MS))


def are_frequent(lease_ms: int, short_lease_ms: int = 0) -> bool:
    """Return whether such a lease is renewed before a third of it has passed."""
    return renewal_interval_ms(lease_ms, short_lease_ms) < lease_ms // 3


def until_next_round_ms(interval_ms: int, sent_at_ms: int) -> int:
    """Return how long after a frequent renewal the next one is due. `sent_at_ms` is the cluster time of the first.

    That time is an estimate, so a renewal that appears to have been sent shortly before a round belongs to that round.
    """
    last_round = (sent_at_ms + interval_ms // 4) // interval_ms
    return (last_round + 1) * interval_ms - sent_at_ms
