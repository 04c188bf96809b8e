"""Measures a reconnect storm: a node or a worker dies, and all its clients reconnect at the survivors.

Each storm has a new cluster of three nodes. The survivors have idle clients of their own, which the storm should not
disturb. Every client that is refused or dropped retries with a back-off, as `targets/crowd.py` describes. Each
surviving process measures its own longest pause, which shows how close it came to dropping its clients.
"""

import asyncio
import itertools
import statistics
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from jepsen_like.bench import processes
from jepsen_like.bench.caller_process import BenchFailed
from jepsen_like.bench.peers.base import NODES, BenchCluster, starting
from jepsen_like.bench.peers.raftstore import RaftstoreEmbedded
from jepsen_like.bench.run import Say
from jepsen_like.bench.trials import crowds
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.crowds import Counts
from jepsen_like.bench.trials.turns import in_turns, labelled
from jepsen_like.cluster.installation import Installation
from raftstore.system.clock import SystemClock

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
    beside: Sequence[Installation] = ()
    name: str = "storm"
    about: str = "a node or a worker dies, and its clients reconnect at the others"

    @property
    def estimate_seconds(self) -> float:
        storms = self.kills * len(self.deaths) * (1 + len(self.beside))
        return storms * sum(12 + clients / 1_000 for clients in self.client_counts)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        result = TrialResult({}, [])
        for clients, name in itertools.product(self.client_counts, self.deaths):
            what = f"{DEATHS[name].about}, {clients:,} clients"
            rounds = []
            for number in range(1, self.kills + 1):
                say(f"{what}, storm {number} of {self.kills} ...")
                rounds.append(await in_turns(partial(self._one, DEATHS[name], clients, say), self.beside, directory))
                for storm in rounds[-1]:
                    say(f"  {labelled(summary(storm), storm)}")
            for storms in zip(*rounds, strict=True):  # those of one installation
                result.figures[labelled(f"{name}/{clients}", storms[0])] = list(storms)
                result.findings += findings(labelled(what, storms[0]), storms, self.idle_clients)
        return result

    async def _one(
        self, death: Death, clients: int, say: Say, directory: Path, installation: Installation | None
    ) -> dict[str, Any]:
        target = "watched_node" if death.has_workers else "crowd"
        peer = RaftstoreEmbedded(target=target, settings={"timing": self.timing or {}}, installation=installation)
        with ExitStack() as running:
            nodes = running.enter_context(closing(await peer.start(directory)))
            servers = nodes
            if death.has_workers:
                servers = running.enter_context(closing(await _start_workers(nodes, installation)))
            return await self._storm(nodes, servers, death, clients, say)

    async def _storm(
        self, nodes: BenchCluster, servers: BenchCluster, death: Death, clients: int, say: Say
    ) -> dict[str, Any]:
        leader = await nodes.leader()
        node = leader if death.hits_leader else next(node for node in NODES if node != leader)
        of_node = _workers_of(node) if death.has_workers else [node]
        doomed = crowds.shares(clients, of_node if death.kills_node else of_node[:1])
        survivors = [server for server in servers.callers.node_ids if server not in doomed]
        await crowds.log_in(servers, doomed | crowds.shares(self.idle_clients, survivors))

        leader = await nodes.leader()  # The logins may have caused an election.
        victims = {*doomed, node} if death.kills_node else set(doomed)
        everyone = nodes.callers.processes | servers.callers.processes
        watched = {name: nodes if name in NODES else servers for name in everyone if name not in victims}
        await asyncio.gather(*(cluster.ask(name, "watch") for name, cluster in watched.items()))
        meter = CpuMeter({name: everyone[name].pid for name in watched})
        say(f"  {leader} leads. The survivors' process ids: {meter.pids}")
        killed_ns = SystemClock.now_ns()
        for victim in victims:
            everyone[victim].begin_kill()

        await self._send_back(servers, doomed, survivors)
        counts = await crowds.settled(servers, survivors, clients, meter.read_when_back)
        pauses = {name: await cluster.ask(name, "watched") for name, cluster in watched.items()}
        return {
            **figures(counts, killed_ns, clients),
            "cpu_seconds": meter.used,
            "pauses": pauses,
            "killed": node,
            "leader": leader,
        }

    async def _send_back(self, cluster: BenchCluster, doomed: Mapping[str, int], survivors: Sequence[str]) -> None:
        async def send_to(place: int, server: str) -> None:
            share = {"place": place, "places": len(survivors), "spread_s": self.spread_seconds}
            for dead, count in doomed.items():
                await cluster.ask(server, "storm", prefix=crowds.prefix_of(dead), count=count, **share)

        await asyncio.gather(*itertools.starmap(send_to, enumerate(survivors)))


def _workers_of(node: str) -> list[str]:
    return [f"{node}-worker-{number}" for number in range(1, WORKERS_PER_NODE + 1)]


async def _start_workers(nodes: BenchCluster, installation: Installation | None) -> BenchCluster:
    given = {
        worker: {"target": "crowd", "endpoint": nodes.callers.endpoint(node)}
        for node in NODES
        for worker in _workers_of(node)
    }
    async with starting(BenchCluster(nodes.callers.directory, given)) as workers:
        if installation is not None:
            workers.callers.use(installation)
        return workers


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


def figures(counts: Counts, killed_ns: int, clients: int) -> dict[str, Any]:
    """Return the results of one storm. The last client that is back may be an idle one that the storm has dropped."""
    own = [one["own"] for one in counts]
    returning = [one["returning"] for one in counts]
    away = crowds.away(counts)
    last_back_ns = max(group["last_back_ns"] for group in own + returning)
    refusals = crowds.summed(one["refusals"] for one in counts)
    return {
        "back_after_s": None if away else (last_back_ns - killed_ns) / 1e9,
        "never_back": away,
        "others_dropped": sum(group["dropped"] for group in own),
        "dropped_again": sum(group["dropped"] for group in returning),
        "drops": crowds.summed(group["drops"] for group in own + returning),
        "refusals": refusals,
        "refusals_per_client": sum(refusals.values()) / clients,
    }


def _cpu_seconds(storm: Mapping[str, Any], *, of_nodes: bool) -> float:
    return float(sum(used for name, used in storm["cpu_seconds"].items() if (name in NODES) == of_nodes))


def _longest_ms(storms: Sequence[Mapping[str, Any]], key: str, *, of_nodes: bool) -> float | None:
    """Return the worst such pause of any node, or of any worker. None means that there was no such process."""
    return max(
        (pauses[key] for storm in storms for name, pauses in storm["pauses"].items() if (name in NODES) == of_nodes),
        default=None,
    )


def _pauses(storms: Sequence[Mapping[str, Any]]) -> list[tuple[str, float, str]]:
    """Return the longest pause of the nodes and that of the workers, each as (whose, milliseconds, note)."""
    found = []
    for whose, of_nodes in (("a node", True), ("a worker", False)):
        pause_ms = _longest_ms(storms, "pause_ms", of_nodes=of_nodes)
        collection_ms = _longest_ms(storms, "collection_ms", of_nodes=of_nodes)
        if pause_ms is not None:
            found.append((whose, pause_ms, f"longest garbage collection {collection_ms:,.0f} ms"))
    return found


def summary(storm: Mapping[str, Any]) -> str:
    """Return one storm's results in a line."""
    back = f"{storm['never_back']:,} not back" if storm["never_back"] else f"back after {storm['back_after_s']:.1f} s"
    parts = [
        back,
        f"dropped {storm['others_dropped']:,} others and {storm['dropped_again']:,} again",
        f"{storm['refusals_per_client']:.3f} refusals per client ({crowds.listed(storm['refusals']) or 'none'})",
        *(f"{whose} paused for {pause_ms:,.0f} ms ({note})" for whose, pause_ms, note in _pauses([storm])),
        f"nodes' CPU time {_cpu_seconds(storm, of_nodes=True):.1f} s",
    ]
    return "; ".join(parts)


def findings(what: str, storms: Sequence[Mapping[str, Any]], idle_clients: int) -> list[Figure]:
    """Return the rows for storms of one kind, and one for each. A storm that never ended leaves the time unmeasured."""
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
    per_client = max(storm["refusals_per_client"] for storm in storms)
    return [
        Figure(f"{what}: all are back after", worst_s, "s", note=about_time),
        Figure(f"{what}: other clients dropped", total("others_dropped"), "", note=about_others),
        Figure(f"{what}: returned clients dropped again", total("dropped_again"), "", note=about_drops),
        Figure(f"{what}: refusals", sum(refusals.values()), "", note=crowds.listed(refusals)),
        Figure(f"{what}: nodes' CPU time", median_cpu_s(of_nodes=True), "s", note=f"median; {about_clients}"),
        Figure(f"{what}: refusals per client", per_client, "", note=f"worst of {of_all}"),
        *(
            Figure(f"{what}: longest pause of {whose}", pause_ms, "ms", note=f"worst of {of_all}; {note}")
            for whose, pause_ms, note in _pauses(storms)
        ),
        *(
            Figure(f"{what}: storm {number}", storm["back_after_s"], "s", note=summary(storm))
            for number, storm in enumerate(storms, 1)
        ),
    ]
