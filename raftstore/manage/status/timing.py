"""What `raftstore status` says when the timing is too fast for the machines or for the network between them."""

from collections.abc import Iterator, Mapping
from math import ceil

from raftstore.config.timings import Timing, round_trip_max_ms, slower_timing
from raftstore.status import GateClosures, Status
from raftstore.system.durations import format_duration
from raftstore.system.wording import counted

Statuses = Mapping[str, Status]


def remarks_on_timing(statuses: Statuses) -> Iterator[str]:
    """Yield a remark for each gateway whose gate closed recently, and one for the slowest link if it is too slow."""
    for node_id, status in statuses.items():
        # Without a majority, the gate is closed whatever the timing is.
        if "gate_closures" in status and status["gate_closures"]["count"] and status["quorum"]:
            yield f"{_about_closures(node_id, status['gate_closures'])} {_advice_for_closures(status)}"
    if slow_links := list(_slow_links(statuses)):
        yield _about_link(statuses, *max(slow_links))


def _about_closures(node_id: str, closures: GateClosures) -> str:
    return (
        f"In the last hour the gate of {node_id} closed {counted(closures['count'], 'time')} while it had clients: "
        f"{format_duration(closures['total_ms'])} in total, {format_duration(closures['longest_ms'])} at the longest, "
        f"and last {format_duration(closures['last_ago_ms'])} ago."
    )


def _advice_for_closures(status: Status) -> str:
    longest_ms = status["gate_closures"]["longest_ms"]
    slower = slower_timing(status["timing"], overrun_ms=longest_ms)
    if slower is None:
        return "Unless an outage explains that, look for overloaded CPUs, swapping, stalled disks or packet loss."
    return f"If its machine or its network only paused, choose a slower timing: {_command(slower)}"


def _slow_links(statuses: Statuses) -> Iterator[tuple[int, str, str]]:
    """Yield the round-trip time in milliseconds, and both ends. Links to learners cause no elections."""
    for node_id, status in statuses.items():
        voters = status["voters"]
        if node_id not in voters:
            continue
        for peer in status["peers"]:
            round_trip_ms = ceil((peer["rtt_min_us"] or 0) / 1_000)
            if peer["node"] in voters and round_trip_ms > round_trip_max_ms(status["timing"]):
                yield round_trip_ms, node_id, peer["node"]


def _about_link(statuses: Statuses, round_trip_ms: int, node_id: str, peer_id: str) -> str:
    keys = statuses[node_id]["timing"]
    slower = slower_timing(keys, round_trip_ms=round_trip_ms)
    advice = "Lengthen the election timeouts and the leases." if slower is None else f"Run: {_command(slower)}"
    return (
        f"The round trip between {' and '.join(sorted((node_id, peer_id)))} takes {round_trip_ms} ms, but the timing "
        f"allows {round_trip_max_ms(keys)} ms. A lost packet can cause an election or cost a lease. {advice}"
    )


def _command(timing: Timing) -> str:
    return f"raftstore config set timing {timing.name}"
