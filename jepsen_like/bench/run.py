"""The rounds of the comparison: start a system, warm it up, measure every case, stop it, and move on to the next one.

Only one system runs at a time. If one fails, the output says why, and the others continue.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.bench import limits, processes
from jepsen_like.bench.histogram import HdrHistogram, merged
from jepsen_like.bench.peers.base import CALLERS, BenchCluster, Peer
from jepsen_like.bench.plan import ROAM, BenchPlan, Case
from jepsen_like.scratch import scratch_directory
from raftstore.errors import RaftstoreError

Say = Callable[[str], None]

CREATES_PER_SECOND_MIN = 100  # at each node. A system that is slower counts as failed.


@dataclass(frozen=True, slots=True)
class Usage:
    """A snapshot of the cumulative resource usage of a cluster's processes."""

    cpu_seconds: Mapping[str, float | None]
    written_bytes: Mapping[str, int | None]
    sent_bytes: int | None
    syncs: int | None


async def rounds(plan: BenchPlan, peers: Mapping[str, Peer], say: Say) -> dict[str, Any]:
    """Run all rounds. Returns every measurement, the limits of the machine at each turn, and what went wrong."""
    rows: list[dict[str, Any]] = []
    problems: list[str] = []
    limit_rows = []
    for number, name in plan.turns():
        limit_rows.append(await in_directory(limits.measure))  # The limits of a shared machine change all the time.

        async def turn(directory: Path, name: str = name, number: int = number) -> list[dict[str, Any]]:
            return await _turn(plan, peers[name], number, directory, say)

        try:
            rows += await in_directory(turn)
        except (RaftstoreError, OSError) as problem:
            problems.append(f"{name}, round {number + 1}: {problem}")
            say(problems[-1])
    return {"rows": rows, "limits": limit_rows, "problems": problems}


async def in_directory[T](work: Callable[[Path], Awaitable[T]]) -> T:
    """Do the work in a temporary directory, which is removed afterwards."""
    with scratch_directory() as directory:
        return await work(directory)


async def _turn(plan: BenchPlan, peer: Peer, number: int, directory: Path, say: Say) -> list[dict[str, Any]]:
    say(f"round {number + 1} of {plan.rounds}: starting {peer.name} ...")
    cluster = await peer.start(directory)
    try:
        await measure(cluster, Case("transition", 16, "all"), plan.warm_up_seconds)
        rows = []
        for case in plan.cases:
            if peer.supports(case):
                say(f"round {number + 1} of {plan.rounds}: {peer.name}, {case.name} ...")
                rows.append({"round": number + 1, "peer": peer.name, **await measure(cluster, case, plan.seconds)})
        return rows
    finally:
        cluster.close()


async def measure(cluster: BenchCluster, case: Case, seconds: float) -> dict[str, Any]:
    """Run one measurement: drive the callers on the chosen nodes, and record the resource usage of all processes."""
    leader = await cluster.leader()
    nodes = chosen(case.place, cluster.callers.node_ids, leader)
    if case.kind == ROAM:
        await _form_ring(cluster, nodes, case.callers)
        asked: dict[str, Any] = {"do": "roam", "clients": case.callers * len(nodes)}
        nodes = cluster.callers.node_ids
    else:
        sessions = max(case.callers, -(-case.sessions // len(nodes)))
        takes_s = sessions / CREATES_PER_SECOND_MIN
        await asyncio.gather(*(cluster.ask(node, "prepare", takes_s=takes_s, sessions=sessions) for node in nodes))
        asked = {"do": "load", "kind": case.kind, "callers": case.callers}
    before = await usage(cluster)
    answers = await asyncio.gather(*(cluster.ask(node, takes_s=seconds, seconds=seconds, **asked) for node in nodes))
    after = await usage(cluster)
    memory = {name: processes.resident_bytes(pid) for name, pid in cluster.pids().items()}
    return {"case": case.name, **figures(answers, before, after), "resident_bytes": memory}


async def _form_ring(cluster: BenchCluster, starts: Sequence[str], clients: int) -> None:
    """Connect the callers of all nodes in a ring, and log in this many clients at each of `starts`."""
    nodes = cluster.callers.node_ids
    paths = [str(cluster.callers.directory / f"{node}.ring") for node in nodes]
    for node, path in zip(nodes, paths, strict=True):
        await cluster.ask(node, "join_ring", path=path)
    takes_s = clients / CREATES_PER_SECOND_MIN
    for node, next_path in zip(nodes, paths[1:] + paths[:1], strict=True):
        count = clients if node in starts else 0
        await cluster.ask(node, "start_roaming", takes_s=takes_s, next_path=next_path, clients=count)


def chosen(place: str, nodes: Sequence[str], leader: str) -> list[str]:
    """Return the nodes whose callers take part. `place` is "leader", "follower" or "all"."""
    if place == "all":
        return list(nodes)
    return [leader if place == "leader" else next(node for node in nodes if node != leader)]


async def usage(cluster: BenchCluster) -> Usage:
    """Return the cumulative resource usage of the cluster's processes."""
    pids = cluster.pids()
    return Usage(
        {name: processes.cpu_seconds(pid) for name, pid in pids.items()},
        {name: processes.written_bytes(pid) for name, pid in pids.items()},
        processes.sent_bytes(cluster.ports),
        await cluster.syncs(),
    )


def figures(answers: Sequence[Mapping[str, Any]], before: Usage, after: Usage) -> dict[str, Any]:
    """Return the results of one measurement. Figures "per op" count only the ops that succeeded.

    The CPU time of the nodes alone is known only if the callers have processes of their own.
    """
    ops = sum(answer["ops"] for answer in answers)
    cpu = {name: _grown(before.cpu_seconds.get(name), used) for name, used in after.cpu_seconds.items()}
    of_nodes = [used for name, used in cpu.items() if not name.endswith(CALLERS)]
    written = [_grown(before.written_bytes.get(name), used) for name, used in after.written_bytes.items()]
    return {
        "ops": ops,
        "refused": sum(answer["refused"] for answer in answers),
        "failures": _sum_of(answer["failures"] for answer in answers),
        "per_second": sum(answer["ops"] / answer["seconds"] for answer in answers),
        "latency": merged(HdrHistogram.from_json(answer["latency"]) for answer in answers).as_json(),
        "cpu_seconds": cpu,
        "cpu_us_per_op": _per(_total(list(cpu.values())), ops, 1e6),
        "node_cpu_us_per_op": _per(_total(of_nodes), ops, 1e6) if len(of_nodes) < len(cpu) else None,
        "syncs_per_op": _per(_grown(before.syncs, after.syncs), ops),
        "disk_bytes_per_op": _per(_total(written), ops),
        "wire_bytes_per_op": _per(_grown(before.sent_bytes, after.sent_bytes), ops),
    }


def _grown(before: float | None, after: float | None) -> float | None:
    return None if before is None or after is None else after - before


def _total(values: Sequence[float | None]) -> float | None:
    """Return the sum, or None if any value is unknown, because the sum would be too small."""
    known = [value for value in values if value is not None]
    return sum(known) if len(known) == len(values) else None


def _per(value: float | None, ops: int, unit: float = 1.0) -> float | None:
    return None if value is None or ops == 0 else value * unit / ops


def _sum_of(failures: Any) -> dict[str, int]:
    total: dict[str, int] = {}
    for one in failures:
        for name, count in one.items():
            total[name] = total.get(name, 0) + count
    return total
