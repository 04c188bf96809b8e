"""Named timings: shorthand for the shared keys of [timing] that must fit together.

A cluster stores the keys and never the name, so releases that do not recognize the names run with the same values.

The values follow from the short lease (raftstore/core/short_lease.py):

- A node sends five lease heartbeats per short lease, so it survives a pause of almost four fifths of that lease.
- The others take over one short lease after the last lease heartbeat. If the lost node was the leader, they need a new
  one by then. So the longest election timeout is below the short lease.
- The logged lease outlasts a short lease, an election and a leadership transfer, even when its renewal was due.

A worker renews its deadline after a quarter of what is left, so its handles survive a pause of only about half the
short lease. Without a short lease, a node survives a pause of almost two thirds of the logged lease, and a worker one
of almost half.
"""

from collections.abc import Mapping
from typing import NamedTuple

from raftstore.config.tables import SHORT_LEASE_TIMING, TimingTable
from raftstore.errors import ConfigError

SHORTHAND = "timing"  # the setting whose value is the name of a timing
# This many round trips must fit into the election timeout and into the short lease. The leader insists on five (see
# raftstore/core/answer_times.py), and a lost packet costs two more.
ROUND_TRIPS_MIN = 7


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
    "machines that share their CPUs with other work and may pause for 1.2 s",
    {
        "lease_ttl_ms": 6_000,
        "election_timeout_min_ms": 700,
        "election_timeout_max_ms": 1_200,
        "heartbeat_interval_ms": 100,
        "short_lease_ms": 1_600,
    },
)
# Each lost packet stalls a TCP connection for a round trip plus 200 ms, and for twice that if it is lost again.
DISTANT = Timing(
    "distant",
    "sites up to 200 ms apart, and links that lose packets",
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


def expand_shorthand(changes: Mapping[str, int | str]) -> dict[str, int | str]:
    """Return the changes with the keys of a named timing in place of its name. Explicit keys take precedence.

    Raises ConfigError if no timing has that name.
    """
    others = dict(changes)
    if SHORTHAND not in others:
        return others
    timing = timing_named(others.pop(SHORTHAND))
    return {**timing.settings, **others}


def timing_named(name: object) -> Timing:
    """Return the timing with this name. Raises ConfigError if there is none."""
    timing = TIMINGS.get(str(name).lower())
    if timing is None:
        raise ConfigError(f"{SHORTHAND}: there is no timing {name!r}. Use one of: {', '.join(TIMINGS)}")
    return timing


def timing_of(settings: Mapping[str, int | str]) -> Timing | None:
    """Return the named timing that these settings of a cluster map have, if any."""
    return next((timing for timing in TIMINGS.values() if timing.settings.items() <= settings.items()), None)


def keys_of(table: TimingTable) -> dict[str, int]:
    """Return the values of the keys that a named timing sets."""
    return {key: getattr(table, key) for key in DEDICATED.keys}


def round_trip_max_ms(keys: Mapping[str, int]) -> int:
    """Return the longest round trip between voters that these keys of [timing] allow."""
    lease_ms = keys["short_lease_ms"] or keys["lease_ttl_ms"]
    return min(keys["election_timeout_min_ms"], lease_ms) // ROUND_TRIPS_MIN


def slower_timing(keys: Mapping[str, int], *, round_trip_ms: int = 0, overrun_ms: int = 0) -> Timing | None:
    """Return the fastest timing that allows this round trip, and survives more than these keys of [timing] do.

    It also bridges a pause that lasted until `overrun_ms` after a lease of these keys had expired.
    """
    round_trip_ms = max(round_trip_ms, round_trip_max_ms(keys))
    pause_ms = _pause_max_ms(keys) + overrun_ms
    for timing in TIMINGS.values():
        if _pause_max_ms(timing.keys) > pause_ms and round_trip_max_ms(timing.keys) >= round_trip_ms:
            return timing
    return None


def _pause_max_ms(keys: Mapping[str, int]) -> int:
    """Return roughly how much of a lease is left when its renewal is due."""
    return keys["short_lease_ms"] * 4 // 5 or keys["lease_ttl_ms"] * 2 // 3
