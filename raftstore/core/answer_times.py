"""Rejects timeouts that are too short for the cluster's network and disks.

`cluster.conf` can only check that the values are consistent. The leader also knows how long the others take to respond.
The logged lease is at least twice the longest election timeout, so it needs no rule of its own.
"""

from collections.abc import Mapping
from math import ceil

from raftstore.config.tables import TimingTable

TIMEOUT_ANSWERS_MIN = 5  # An election takes two round trips, and the new leader's first entry takes a third.
SPREAD_ANSWERS_MIN = 2  # A candidate needs this head start, or a second one splits the vote.
SHORT_LEASE_ANSWERS_MIN = 5  # A promise should arrive before the next lease heartbeat is sent.


def why_too_short(now: TimingTable, wanted: TimingTable, answer_ns: Mapping[str, int]) -> str | None:
    """Return why the timeouts must not change like this, or None. `answer_ns` has each voter's response time.

    Only reductions are checked, so a cluster whose network has become slow can always be given longer timeouts.
    """
    if not answer_ns:
        return None
    slowest = max(sorted(answer_ns), key=answer_ns.__getitem__)
    answer_ms = ceil(answer_ns[slowest] / 1_000_000)
    measured = f"{slowest} takes {answer_ms} ms to respond to the leader"

    lowest_ms = min(TIMEOUT_ANSWERS_MIN * answer_ms, now.election_timeout_min_ms)
    if wanted.election_timeout_min_ms < lowest_ms:
        return (
            f"{measured}, so with timing.election_timeout_min_ms {wanted.election_timeout_min_ms}, leaders might "
            f"keep stepping down; use at least {lowest_ms}"
        )

    spread_ms = min(SPREAD_ANSWERS_MIN * answer_ms, _spread_ms(now))
    if _spread_ms(wanted) < spread_ms:
        return (
            f"{measured}, so with election timeouts that differ by {_spread_ms(wanted)} ms the nodes would campaign at "
            f"the same time; set timing.election_timeout_max_ms to {wanted.election_timeout_min_ms + spread_ms} or more"
        )

    shortest_ms = SHORT_LEASE_ANSWERS_MIN * answer_ms
    if 0 < wanted.short_lease_ms < min(shortest_ms, now.short_lease_ms or shortest_ms):
        return (
            f"{measured}, so with timing.short_lease_ms {wanted.short_lease_ms} healthy nodes would lose their leases; "
            f"use at least {shortest_ms}"
        )
    return None


def _spread_ms(timing: TimingTable) -> int:
    return timing.election_timeout_max_ms - timing.election_timeout_min_ms
