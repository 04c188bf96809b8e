"""Named timings: shorthand for the shared keys of [timing] that must fit together.

A cluster stores the keys and never the name, so releases that do not know the names run with the same values.

The values follow from the short lease (raftstore/store/core/short_lease.py):

- A node sends five pulses per short lease, so it survives a pause of almost four fifths of that lease.
- The others take over one short lease after the last pulse. If the lost node was the leader, they need a new one by
  then. So the longest election timeout is below the short lease.
- The logged lease outlasts a short lease, an election and a leadership transfer, even when its renewal was due.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftstore.config.tables import SHORT_LEASE_TIMING


class Timing(NamedTuple):
    """One named timing."""

    name: str
    purpose: str  # completes "It is for ..."
    keys: Mapping[str, int]  # of [timing]

    @property
    def settings(self) -> dict[str, int]:
        """The same values under the names that the cluster map uses, such as "timing.lease_ttl_ms"."""
        return {f"timing.{key}": value for key, value in self.keys.items()}


DEDICATED = Timing("dedicated", "machines that never pause for 0.4 s, within 30 ms of each other", SHORT_LEASE_TIMING)
BUSY = Timing(
    "busy",
    "machines that share their CPUs with other work and may pause for 1 s",
    {
        "lease_ttl_ms": 6_000,
        "election_timeout_min_ms": 700,
        "election_timeout_max_ms": 1_200,
        "heartbeat_interval_ms": 100,
        "short_lease_ms": 1_600,
    },
)
# Each lost packet holds a TCP connection up for a round trip plus 200 ms, and for twice that if it is lost again.
DISTANT = Timing(
    "distant",
    "sites up to 250 ms apart, links that lose packets, and pauses of 2 s",
    {
        "lease_ttl_ms": 10_000,
        "election_timeout_min_ms": 1_500,
        "election_timeout_max_ms": 2_400,
        "heartbeat_interval_ms": 150,
        "short_lease_ms": 3_000,
    },
)

TIMINGS = {timing.name: timing for timing in (DEDICATED, BUSY, DISTANT)}  # the fastest first
GATEWAY_DEFAULT = BUSY  # what `raftstore init --wireguard` writes
