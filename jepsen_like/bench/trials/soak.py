"""Runs three nodes under sustained full load, and looks for growth in memory, open descriptors, threads and queues.

The first half of the run is warm-up. Of the second half, the first third is compared with the last one:

- Memory, descriptors and threads have grown by the difference between the medians.
- Queues go up and down with the load. A queue has grown if its last median is above every sample of the first third.

If the run is shorter than JUDGED_FROM_S, memory and queues are not reported.

Nodes must also renew their leases in time. If one does not, others take its sessions over without a fault. Vary
`timing` to find the lease lengths at which that happens. The trial names the renewals that were slowest, and what
delayed them.

The log since the last snapshot is kept in memory. With the default settings full load fills 256 MB with it in minutes,
and then it shrinks again. That is not a leak, but it would look like one here, so this trial takes snapshots eight
times as often.
"""

import asyncio
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.histogram import HdrHistogram, merged
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.close_calls import explained
from jepsen_like.bench.trials.cluster import TrialCluster, nap, three_nodes
from jepsen_like.bench.trials.numbers import growth, outgrows, thirds

STORAGE = {"snapshot_every_bytes": 32 << 20}
SAMPLES = 240  # in the whole run
PROGRESS_EVERY_S = 30.0
CLOSE_CALLS_SHOWN = 10
JUDGED_FROM_S = 120.0  # In a shorter run everything is still warming up.
COUNTED = {"descriptors": "open descriptors", "threads": "threads"}
NOT_QUEUES = ("resident_bytes", *COUNTED)

Series = dict[str, dict[str, list[float]]]  # the samples of each node, by what was measured


@dataclass(frozen=True)
class Soak:
    """`callers` call each node for `soak_seconds`."""

    soak_seconds: float = 600.0
    callers: int = 256
    timing: Mapping[str, int] | None = None  # keys of the table [timing] in cluster.conf
    name: str = "soak"
    about: str = "sustained full load: growth of memory, descriptors, threads and queues"

    @property
    def estimate_seconds(self) -> float:
        return 5 + self.soak_seconds

    async def run(self, directory: Path, say: Say) -> TrialResult:
        async with three_nodes(directory, storage=STORAGE, timing=self.timing or {}) as cluster:
            await cluster.callers(self.callers, 0.0)
            await cluster.ask_all("take")
            series = await self._sampled(cluster, say)
            counted = await cluster.ask_all("take")
            leases = await cluster.ask_all("leases")
            delays = await cluster.ask_all("delays")
            await cluster.ask_all("end")
        close_calls = explained(dict(zip(series, delays, strict=True)))
        for close_call in close_calls[:CLOSE_CALLS_SHOWN]:
            say(f"soak: {close_call}")
        rate = sum(one["outcomes"].get("committed", 0) / one["seconds"] for one in counted)
        latency = merged(HdrHistogram.from_json(one["committed"]) for one in counted)
        figures = {
            "seconds": self.soak_seconds,
            "per_second": rate,
            "latency": latency.as_json(),
            "outcomes": [one["outcomes"] for one in counted],
            "leases": leases,
            "close_calls": [asdict(close_call) for close_call in close_calls],
            "samples": series,
        }
        rows = findings(series, self.soak_seconds, f"{self.soak_seconds:g} s at {rate:,.0f} transitions/s")
        return TrialResult(figures, [*rows, lease_finding(leases)])

    async def _sampled(self, cluster: TrialCluster, say: Say) -> Series:
        series: Series = {node: {} for node in cluster.present}
        every_s = self.soak_seconds / SAMPLES
        said_ns = begun_ns = cluster.now_ns()
        for number in range(SAMPLES):
            await nap((begun_ns - cluster.now_ns()) / 1e9 + (number + 1) * every_s)
            samples = await asyncio.gather(*(_sample(cluster, node) for node in series))
            for node, sample in zip(series, samples, strict=True):
                for name, value in sample.items():
                    series[node].setdefault(name, []).append(value)
            if cluster.now_ns() - said_ns >= PROGRESS_EVERY_S * 1e9:
                said_ns = cluster.now_ns()
                memory = ", ".join(f"{sample['resident_bytes'] / (1 << 20):,.0f}" for sample in samples)
                leases = lease_finding(await cluster.ask_all("leases"))
                say(
                    f"soak: {(said_ns - begun_ns) / 1e9:,.0f} of {self.soak_seconds:g} s, {memory} MiB, "
                    f"{leases.note}, {leases.measured:.0f} sessions were lost"
                )
        return series


async def _sample(cluster: TrialCluster, node: str) -> dict[str, float]:
    pid = cluster.pid(node)
    found = {
        "resident_bytes": processes.resident_bytes(pid),
        "descriptors": processes.descriptors(pid),
        "threads": processes.threads(pid),
        **await cluster.ask(node, "queues"),
    }
    missing = [name for name, value in found.items() if value is None]
    if missing:
        raise BenchFailed(f"this machine does not report {', '.join(missing)} of {node}")
    return found


def findings(series: Mapping[str, Mapping[str, Sequence[float]]], soak_seconds: float, note: str) -> list[Figure]:
    """Return one finding each for memory, descriptors, threads and all queues. The node that grew most counts."""
    memory: float | None = max(percent_grown(found["resident_bytes"]) for found in series.values())
    if soak_seconds < JUDGED_FROM_S:
        memory = None
        note = f"needs {JUDGED_FROM_S:g} s; {note}"
    rows = [Figure("full load, growth of resident memory", memory, "%", note=note)]
    for name, what in COUNTED.items():
        most = max(growth(found[name]) for found in series.values())
        rows.append(Figure(f"full load, growth of {what}", most, "more"))
    grown = grown_queues(series)
    summary = ", ".join(grown) or f"watched: {', '.join(queues_of(series))}"
    count = float(len(grown)) if soak_seconds >= JUDGED_FROM_S else None
    rows.append(Figure("full load, queues that grew", count, "queues", note=summary if count is not None else note))
    return rows


def lease_finding(leases: Sequence[Mapping[str, float]]) -> Figure:
    """Return how many sessions were lost because a node could not renew its lease in time. There was no fault."""
    least_ms = min(found["least_ms"] for found in leases)
    lost = sum(found["lost"] for found in leases)
    note = f"at worst, a lease had {least_ms:.0f} ms left"
    return Figure("full load, sessions lost by the end of a lease", lost, "sessions", note=note)


def percent_grown(samples: Sequence[float]) -> float:
    first, _ = thirds(samples)
    return 100 * growth(samples) / statistics.median(first)


def queues_of(series: Mapping[str, Mapping[str, Sequence[float]]]) -> list[str]:
    return [name for name in next(iter(series.values())) if name not in NOT_QUEUES]


def grown_queues(series: Mapping[str, Mapping[str, Sequence[float]]]) -> list[str]:
    """Return the queues that grew, such as "n1's audit_backlog"."""
    return [f"{node}'s {name}" for node, found in series.items() for name in queues_of(series) if outgrows(found[name])]
