"""Measures the cost of three kinds of outage: the leader is killed, the leader is paused, and an owner is killed.

**Leader killed or paused.** A few callers run continuously on every node. The trial measures the time from the signal
to the first commit of an operation that began after it, on another node. "Everywhere" is when both other nodes had such
a commit. Then the node is restarted or resumed, and the trial waits for it.

**Owner killed.** The node that dies owns two sessions. Once it is dead, each of the other nodes tries every 2 ms to
take one of them over. The trial measures how much later than the rules allow the failover was accepted.

The rules allow it when the owner's lease has ended in cluster time. The node that took the session over reports that
time afterwards, so no renewal is missed. It converts cluster time into CLOCK_BOOTTIME, which all processes of a machine
share. Its estimate of cluster time is never ahead of the truth, so the earlier one of the two nodes' results counts.
Two small errors remain: a millisecond of rounding, and the time of about one commit that a follower lags behind if the
dead node was the leader.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from jepsen_like.bench.run import Say
from jepsen_like.bench.trials.base import Figure, TrialResult
from jepsen_like.bench.trials.cluster import TrialCluster, three_nodes
from jepsen_like.bench.trials.numbers import spread

CALLERS = 4  # per node
PACE_S = 0.002
SECONDS_OF = {"killed": 3.0, "paused": 1.5, "owner": 6.0}  # about how long one takes, until the node is back
LEADER_EVERY = 3  # Every third owner that is killed is also the leader.

Outages = list[dict[str, Any]]


@dataclass(frozen=True)
class Outage:
    """`kills` is how many outages of each kind there are."""

    kills: int = 50
    kinds: tuple[str, ...] = tuple(SECONDS_OF)
    name: str = "outage"
    about: str = "the leader killed, the leader paused, an owner killed"

    @property
    def estimate_seconds(self) -> float:
        return 5 + self.kills * sum(SECONDS_OF[kind] for kind in self.kinds)

    async def run(self, directory: Path, say: Say) -> TrialResult:
        works = {"killed": _leader_killed, "paused": _leader_paused, "owner": _owner_killed}
        figures: dict[str, Any] = {}
        async with three_nodes(directory) as cluster:
            for kind in self.kinds:
                figures[kind] = await _repeat(cluster, kind, self.kills, works[kind], say)
        return TrialResult(figures, findings(figures))


async def _repeat(
    cluster: TrialCluster,
    kind: str,
    kills: int,
    work: Callable[[TrialCluster, int], Awaitable[dict[str, Any]]],
    say: Say,
) -> Outages:
    outages = []
    for number in range(kills):
        outages.append(await work(cluster, number))
        summary = ", ".join(f"{name} {value:.0f}" for name, value in outages[-1].items() if isinstance(value, float))
        say(f"outage: {kind} {number + 1} of {kills}: {summary}")
    return outages


async def _without_leader(cluster: TrialCluster, lose: Callable[[str], int]) -> tuple[str, dict[str, Any]]:
    """Lose the leader while callers work. Returns the old leader, and how long the other nodes had to wait."""
    leader = await cluster.leader()
    await cluster.callers(CALLERS, PACE_S)
    term = await _term(cluster)
    found = await _first_commits(cluster, lose(leader))
    return leader, {**found, "terms": await _term(cluster) - term}


async def _leader_killed(cluster: TrialCluster, _number: int) -> dict[str, Any]:
    leader, found = await _without_leader(cluster, cluster.kill)
    await cluster.ask_all("end")
    await cluster.restart(leader)
    return found


async def _leader_paused(cluster: TrialCluster, _number: int) -> dict[str, Any]:
    leader, found = await _without_leader(cluster, cluster.freeze)
    cluster.thaw(leader)
    await cluster.leader()
    await cluster.ask_all("end")
    return found


async def _term(cluster: TrialCluster) -> int:
    """Return the current term. If one outage takes more than one term, an election has failed."""
    return max(int(view["term"]) for view in await cluster.ask_all("view"))


async def _first_commits(cluster: TrialCluster, moment_ns: int) -> dict[str, Any]:
    answers = await cluster.ask_all("first_commit", after_ns=moment_ns)
    waited_ms = sorted((answer["at_ns"] - moment_ns) / 1e6 for answer in answers)
    return {"first_ms": waited_ms[0], "everywhere_ms": waited_ms[-1]}


async def _owner_killed(cluster: TrialCluster, number: int) -> dict[str, Any]:
    leader = await cluster.leader()
    followers = [node for node in cluster.present if node != leader]
    is_leader = number % LEADER_EVERY == LEADER_EVERY - 1
    owner = leader if is_leader else followers[number % len(followers)]
    sessions = (await cluster.ask(owner, "own", sessions=len(followers)))["sessions"]
    moment_ns = cluster.kill(owner)
    answers = await asyncio.gather(
        *(
            cluster.ask(node, "take_over", session_id=session_id, version=version, owner=owner)
            for node, (session_id, version) in zip(cluster.present, sessions, strict=True)
        )
    )
    await cluster.restart(owner)
    return {"led": is_leader, **takeover(moment_ns, answers)}


def takeover(moment_ns: int, answers: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Return the times of one takeover in milliseconds.

    `late_ms` is the time from the earlier estimate of the two nodes to the later one of their failovers.
    """
    allowed_ns = min(answer["allowed_ns"] for answer in answers)
    return {
        "late_ms": (max(answer["accepted_ns"] for answer in answers) - allowed_ns) / 1e6,
        "first_late_ms": (min(answer["accepted_ns"] for answer in answers) - allowed_ns) / 1e6,
        "allowed_after_ms": (allowed_ns - moment_ns) / 1e6,
        "refused": [answer["refused"] for answer in answers],
    }


def findings(figures: dict[str, Outages]) -> list[Figure]:
    """Return the p99 of each kind that was measured. With fewer than a hundred outages that is the worst one."""
    kinds = {
        "killed": ("leader killed, first commit after", "first_ms"),
        "paused": ("leader paused, first commit after", "first_ms"),
        "owner": ("owner killed, failover accepted after the rules allow it", "late_ms"),
    }
    found = []
    for kind, outages in figures.items():
        what, name = kinds[kind]
        values = spread([outage[name] for outage in outages])
        note = f"p50 {values['p50']:,.0f}, worst {values['worst']:,.0f} ms"
        found.append(Figure(f"{what}, p99 of {len(outages)}", values["p99"], "ms", note=note))
    return found
