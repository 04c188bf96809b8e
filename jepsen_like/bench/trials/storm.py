"""Measures a reconnect storm: a node or a worker dies, and all its clients reconnect at the survivors.

Each storm has a new cluster of three nodes. The survivors have idle clients of their own, which the storm should not
disturb. Every client that is refused or dropped retries with a back-off, as `targets/crowd.py` describes.
"""

from __future__ import annotations

import asyncio
import itertools
import statistics
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES, BenchCluster, starting
from jepsen_like.bench.peers.raftstore import STORAGE
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials import crowds
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.crowds import Counts
from raftstore.system.clock import SystemClock
from raftstore.testing.files import CONFIG_NAME
from raftstore.testing.processes import LocalProcesses

TARGET = "4"
WORKERS_PER_NODE = 2


@dataclass(frozen=True)
class Death:
    """What dies in one kind of storm."""

    about: str
    has_workers: bool = True
    kills_node: bool = True  # with all its workers. Otherwise only one of them dies.
    hits_leader: bool = False


DEATHS = {
    "node": Death("a follower and its workers die"),
    "leader": Death("the leader and its workers die", hits_leader=True),
    "worker": Death("a follower's worker dies", kills_node=False),
    "embedded": Death("an embedded follower dies", has_workers=False),
}


@dataclass(frozen=True)
class Storm:
    """`kills` storms for each of `deaths` and `client_counts`. The clients start to return within `spread_seconds`."""

    client_counts: Sequence[int] = (10_000,)
    kills: int = 3
    deaths: Sequence[str] = tuple(DEATHS)
    idle_clients: int = 200
    spread_seconds: float = 2.0
    timing: Mapping[str, int] | None = None  # keys of the table [timing] in cluster.conf
    name: str = "storm"
    about: str = "a node or a worker dies, and its clients reconnect at the others"
    target: str = TARGET

    @property
    def estimate_seconds(self) -> float:
        return self.kills * len(self.deaths) * sum(12 + clients / 1_000 for clients in self.client_counts)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        result = TrialResult({}, [])
        for clients, name in itertools.product(self.client_counts, self.deaths):
            what = f"{DEATHS[name].about}, {clients:,} clients"
            storms = []
            for number in range(1, self.kills + 1):
                say(f"{what}, storm {number} of {self.kills} ...")
                home = directory / f"{name}-{clients}-{number}"
                home.mkdir()
                storms.append(await self._one(home, DEATHS[name], clients, say))
                say(f"  {summary(storms[-1])}")
            result.figures[f"{name}/{clients}"] = storms
            result.findings += findings(what, storms, self.idle_clients)
        return result

    async def _one(self, directory: Path, death: Death, clients: int, say: Say) -> dict[str, Any]:
        nodes = LocalProcesses(NODES, directory=directory, storage=STORAGE, timing=self.timing or {})
        with closing(nodes), closing(await _start(nodes, has_workers=death.has_workers)) as cluster:
            leader = await nodes.leader(among=NODES)
            node = leader if death.hits_leader else next(node for node in NODES if node != leader)
            of_node = _workers_of(node) if death.has_workers else [node]
            doomed = crowds.shares(clients, of_node if death.kills_node else of_node[:1])
            survivors = [server for server in cluster.callers.node_ids if server not in doomed]
            await crowds.log_in(cluster, doomed | crowds.shares(self.idle_clients, survivors))

            leader = await nodes.leader(among=NODES)  # The logins may have caused an election.
            victims = [cluster.callers.processes[server] for server in doomed]
            if death.has_workers and death.kills_node:
                victims.append(nodes.processes[node])
            everyone = nodes.processes | cluster.callers.processes
            meter = CpuMeter({name: process.pid for name, process in everyone.items() if process not in victims})
            say(f"  {leader} leads. The survivors' process ids: {meter.pids}")
            killed_ns = SystemClock.now_ns()
            for victim in victims:
                victim.begin_kill()

            await self._send_back(cluster, doomed, survivors)
            counts = await crowds.settled(cluster, survivors, clients, meter.read_when_back)
            return {**figures(counts, killed_ns), "cpu_seconds": meter.used, "killed": node, "leader": leader}

    async def _send_back(self, cluster: BenchCluster, doomed: Mapping[str, int], survivors: Sequence[str]) -> None:
        async def send_to(place: int, server: str) -> None:
            share = {"place": place, "places": len(survivors), "spread_s": self.spread_seconds}
            for dead, count in doomed.items():
                await cluster.ask(server, "storm", prefix=crowds.prefix_of(dead), count=count, **share)

        await asyncio.gather(*itertools.starmap(send_to, enumerate(survivors)))


def _workers_of(node: str) -> list[str]:
    return [f"{node}-worker-{number}" for number in range(1, WORKERS_PER_NODE + 1)]


async def _start(nodes: LocalProcesses, *, has_workers: bool) -> BenchCluster:
    """Start the servers: workers beside `raftstore run`, or processes that embed the nodes."""
    if has_workers:
        given = {worker: {"endpoint": nodes.endpoint(node)} for node in NODES for worker in _workers_of(node)}
    else:
        given = {node: {"config": str(nodes.directory / CONFIG_NAME), "node": node} for node in NODES}
    cluster = BenchCluster(nodes.directory, {server: {"target": "crowd", **given[server]} for server in given})
    async with starting(cluster):
        if has_workers:
            nodes.start(*NODES)
            await nodes.bootstrap()
            await nodes.wait_ready(*NODES)
    return cluster


class CpuMeter:
    """Measures the CPU time of processes from its creation until all clients are back."""

    def __init__(self, pids: Mapping[str, int]) -> None:
        self.pids = pids
        self._before = self._read()
        self._was_storming = True
        self.used: dict[str, float] = {}

    def read_when_back(self, counts: Counts) -> bool:
        """Update `used` unless the storm was already over at the previous poll, and return whether it is over."""
        if self._was_storming:
            self.used = {name: seconds - self._before[name] for name, seconds in self._read().items()}
        self._was_storming = crowds.away(counts) > 0
        return not self._was_storming

    def _read(self) -> dict[str, float]:
        found = {}
        for name, pid in self.pids.items():
            seconds = processes.cpu_seconds(pid)
            if seconds is None:
                raise BenchFailed(f"cannot read the CPU time of {name}")
            found[name] = seconds
        return found


def figures(counts: Counts, killed_ns: int) -> dict[str, Any]:
    """Return the results of one storm. The last client that is back may be an idle one that the storm has dropped."""
    own = [one["own"] for one in counts]
    returning = [one["returning"] for one in counts]
    away = crowds.away(counts)
    last_back_ns = max(group["last_back_ns"] for group in own + returning)
    return {
        "back_after_s": None if away else (last_back_ns - killed_ns) / 1e9,
        "never_back": away,
        "others_dropped": sum(group["dropped"] for group in own),
        "dropped_again": sum(group["dropped"] for group in returning),
        "drops": crowds.summed(group["drops"] for group in own + returning),
        "refusals": crowds.summed(one["refusals"] for one in counts),
    }


def _cpu_seconds(storm: Mapping[str, Any], *, of_nodes: bool) -> float:
    return float(sum(used for name, used in storm["cpu_seconds"].items() if (name in NODES) == of_nodes))


def summary(storm: Mapping[str, Any]) -> str:
    """Return one storm's results in a line."""
    back = f"{storm['never_back']:,} not back" if storm["never_back"] else f"back after {storm['back_after_s']:.1f} s"
    return (
        f"{back}; dropped {storm['others_dropped']:,} others and {storm['dropped_again']:,} again; "
        f"nodes' CPU time {_cpu_seconds(storm, of_nodes=True):.1f} s; refusals: "
        f"{crowds.listed(storm['refusals']) or 'none'}"
    )


def findings(what: str, storms: Sequence[Mapping[str, Any]], idle_clients: int) -> list[Figure]:
    """Return the rows for storms of one kind. A storm that never ended leaves the time unmeasured."""
    of_all = f"{len(storms)} storm(s)"
    times_s = [storm["back_after_s"] for storm in storms]
    never_back = sum(storm["never_back"] for storm in storms)
    if never_back:
        worst_s = None
        about_time = f"{never_back:,} clients were not back when the trial gave up"
    else:
        worst_s = max(times_s)
        about_time = f"worst of {of_all}; median {statistics.median(times_s):.1f} s, best {min(times_s):.1f} s"

    def total(key: str) -> int:
        return sum(storm[key] for storm in storms)

    def median_cpu_s(*, of_nodes: bool) -> float:
        return statistics.median(_cpu_seconds(storm, of_nodes=of_nodes) for storm in storms)

    drops = crowds.summed(storm["drops"] for storm in storms)
    refusals = crowds.summed(storm["refusals"] for storm in storms)
    workers_s = median_cpu_s(of_nodes=False)
    about_clients = f"the workers with their clients {workers_s:.1f} s" if workers_s else "with their clients"
    about_others = f"of {idle_clients * len(storms):,} in {of_all}"
    about_drops = f"all drops: {crowds.listed(drops) or 'none'}"
    return [
        Figure(TARGET, f"{what}: all are back after", worst_s, "s", note=about_time),
        Figure(TARGET, f"{what}: other clients dropped", total("others_dropped"), "", note=about_others),
        Figure(TARGET, f"{what}: returned clients dropped again", total("dropped_again"), "", note=about_drops),
        Figure(TARGET, f"{what}: refusals", sum(refusals.values()), "", note=crowds.listed(refusals)),
        Figure(TARGET, f"{what}: nodes' CPU time", median_cpu_s(of_nodes=True), "s", note=f"median; {about_clients}"),
    ]
