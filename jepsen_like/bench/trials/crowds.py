"""The server processes of a trial with many clients. `targets/crowd.py` runs in each."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import BenchCluster
from jepsen_like.bench.run import CREATES_PER_SECOND_MIN

COUNT_EVERY_S = 0.25
QUIET_S = 2.0  # longer than a worker's deadline, so that a late drop is still seen
PATIENCE_S = 60.0  # plus the time for the clients at CREATES_PER_SECOND_MIN. After that, they count as not back.

Counts = Sequence[Mapping[str, Any]]  # the answer of each server to `counts`


def shares(total: int, servers: Sequence[str]) -> dict[str, int]:
    """Divide clients among servers as evenly as possible."""
    return {server: len(range(place, total, len(servers))) for place, server in enumerate(servers)}


def prefix_of(server: str) -> str:
    """Return how the names of a server's own clients begin."""
    return f"{server}-client-"


async def log_in(cluster: BenchCluster, clients: Mapping[str, int]) -> None:
    """Give each of these servers this many clients. What went wrong on the way is not counted."""
    takes_s = sum(clients.values()) / CREATES_PER_SECOND_MIN
    await asyncio.gather(
        *(
            cluster.ask(server, "log_in", takes_s=takes_s, prefix=prefix_of(server), count=count)
            for server, count in clients.items()
        )
    )
    counts = await settled(cluster, list(clients), sum(clients.values()))
    if away(counts):
        raise BenchFailed(f"{away(counts):,} clients did not stay connected, even without a fault")
    await asyncio.gather(*(cluster.ask(server, "forget") for server in clients))


async def settled(
    cluster: BenchCluster, servers: Sequence[str], clients: int, has_ended: Callable[[Counts], bool] | None = None
) -> Counts:
    """Return the counts once no client has been away for QUIET_S, or when the time for this many clients is up.

    `has_ended` is a further condition. It is called with each poll.
    """
    loop = asyncio.get_running_loop()
    end_s = loop.time() + PATIENCE_S + clients / CREATES_PER_SECOND_MIN
    busy_s = loop.time()
    while True:
        counts = await asyncio.gather(*(cluster.ask(server, "counts") for server in servers))
        if (has_ended is not None and not has_ended(counts)) or away(counts):
            busy_s = loop.time()
        if loop.time() > min(busy_s + QUIET_S, end_s):
            return counts
        await asyncio.sleep(COUNT_EVERY_S)


def away(counts: Counts) -> int:
    """Return how many clients of these servers have no live handle."""
    return sum(one["own"]["away"] + one["returning"]["away"] for one in counts)


def summed(by_reason: Iterable[Mapping[str, int]]) -> dict[str, int]:
    """Add up counts by reason, the most frequent first."""
    return dict(sum(map(Counter, by_reason), Counter[str]()).most_common())


def listed(by_reason: Mapping[str, int]) -> str:
    """Return counts by reason as text."""
    return ", ".join(f"{count:,} x {reason}" for reason, count in by_reason.items())
