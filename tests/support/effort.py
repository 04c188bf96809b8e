"""Scales the tests to the machine: how many seeds they try, how large their log files are, and their nodes' timing."""

import os

from raftstore.config.tables import TimingTable
from raftstore.storage.values import Limits

IS_THOROUGH = bool(os.environ.get("RAFTSTORE_THOROUGH"))

# A node reads its whole log file at every start, so these files are as small as the other limits allow.
SMALL_LOG = Limits(segment_bytes=2 << 20)
SMALL_STORAGE = {"disk_free_min_bytes": 0, "wal_segment_bytes": SMALL_LOG.segment_bytes}  # [storage] in cluster.conf

# For nodes on the real clock. They share the CPUs and the disk with all other tests, so a stall of half a second
# must start no election. The lease is still short, because most of these tests wait for one to expire.
BUSY_TIMING = {
    "lease_ttl_ms": 2_400,
    "election_timeout_min_ms": 600,
    "election_timeout_max_ms": 900,
    "heartbeat_interval_ms": 75,
}

STEADY_ELECTION_MS = 1_500  # longer than any stall of a busy machine
ELECTION_SPREAD_MS = 400  # enough to make split votes rare


def with_steady_leader(timing: dict[str, int]) -> dict[str, int]:
    """Add the longest election timeouts that let the lease outlast an election, unless `timing` has its own."""
    lease_ms = timing.get("lease_ttl_ms", TimingTable().lease_ttl_ms)
    shortest_ms = min(lease_ms // 4, STEADY_ELECTION_MS)
    if shortest_ms <= TimingTable().election_timeout_min_ms or any(key.startswith("election_") for key in timing):
        return timing
    longest_ms = min(lease_ms // 2, shortest_ms + ELECTION_SPREAD_MS)
    return timing | {"election_timeout_min_ms": shortest_ms, "election_timeout_max_ms": longest_ms}


def some_of(seeds: range) -> range:
    """Return every third seed, or all of them if RAFTSTORE_THOROUGH is set."""
    return seeds if IS_THOROUGH else seeds[::3]
