"""Defines a nemesis. It plans the faults of one family from a seed, injects them into a cluster, and heals them.

A plan is plain data, so that the same seed gives the same plan and a report can show it. What only the running cluster
knows, such as the leader, is filled in when the fault starts. `stop` must undo the fault, even if it took effect only
in part. `heal` may be called at any time, and must undo all faults of the family.
"""

import asyncio
import contextlib
import random
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from jepsen_like.cluster.cluster import READY_WAIT_S
from jepsen_like.cluster.faulty import FaultyCluster
from raftstore.testing.waiting import WaitFailed, until

Detail = dict[str, Any]  # plain JSON

LEADER = "leader"  # placeholder for the leader at the time the fault starts
REFUSED_WAIT_S = 10.0  # how long a node may need to log why it must not serve, once its process is up
POLL_S = 0.1


class Done(NamedTuple):
    """What was actually done, and to which nodes."""

    nodes: list[str]
    detail: Detail
    kind: str = ""  # the kind of fault in the history; empty for the name of the nemesis


class NotNow(Exception):  # noqa: N818 - an outcome: the fault is skipped, and the history says why
    """The fault would exceed what the cluster guarantees to survive, or it has no target."""


class Nemesis(Protocol):
    """One family of faults. It has no state of its own between calls."""

    name: str

    def why_not(self, cluster: FaultyCluster) -> str:
        """Return why this machine cannot inject these faults, or an empty string if it can."""

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        """Plan one fault. The same state of `rng` gives the same fault."""

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        """Inject the fault, and return when it has taken effect."""

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        """Undo the fault. The cluster may still need time to recover afterwards.

        Raises NotNow if other faults prevent that. Then this is called again.
        """

    async def heal(self, cluster: FaultyCluster) -> None:
        """Undo whatever is left of all faults of this family."""


def check_whole(cluster: FaultyCluster) -> None:
    """Raise NotNow unless all disks are intact, and no other fault is changing a node."""
    if cluster.lost_disks or cluster.changing or cluster.without_power:
        raise NotNow("another disk has been lost and is not replaced yet, or another fault is changing a node")


async def named(cluster: FaultyCluster, target: str) -> str:
    """Resolve a plan's target to a node id. Raises NotNow if that is the leader and there is none."""
    if target != LEADER:
        return target
    leader = await cluster.leader()
    if leader is None:
        raise NotNow("nobody leads")
    return leader


def one_or_leader(rng: random.Random, nodes: Sequence[str]) -> str:
    """Choose a random node, or the leader one time in three."""
    node = rng.choice(list(nodes))
    return LEADER if rng.random() < 0.33 else node


def chosen(rng: random.Random, nodes: Sequence[str], forms: Sequence[str]) -> Detail:
    """Choose a form of a fault, and its nodes: all for `all`, fewer than half for `minority`, else one."""
    form = rng.choice(forms)
    targets = {"minority": minority(rng, nodes), "all": sorted(nodes)}.get(form, [one_or_leader(rng, nodes)])
    return {"form": form, "targets": targets}


def minority(rng: random.Random, nodes: Sequence[str]) -> list[str]:
    """Choose a nonempty minority of the nodes. If there is only one node, choose that."""
    most = max(1, (len(nodes) - 1) // 2)
    return sorted(rng.sample(list(nodes), rng.randint(1, most)))


async def started_to_be_refused(cluster: FaultyCluster, node: str, words: str) -> str:
    """Start a node that must not serve, and return the log line that reports this, which contains `words`.

    It is recorded as a surprise if the node logs nothing although it reaches the others. The result is empty in that
    case, and also if the node cannot reach them.
    """
    log = cluster.directory / f"{node}.log"
    before = log.stat().st_size
    cluster.start(node)

    async def is_up_or_gone() -> bool:
        return log.stat().st_size > before or not cluster.is_running(node) or await cluster.answers(node)

    with contextlib.suppress(WaitFailed):
        await until(is_up_or_gone, within_s=READY_WAIT_S, poll_s=POLL_S)
    reaches_others = True
    for _ in range(round(REFUSED_WAIT_S / POLL_S)):
        for line in log.read_bytes()[before:].decode(errors="replace").splitlines():
            if words in line:
                return line
        reaches_others &= cluster.with_quorum()[node]
        await asyncio.sleep(POLL_S)
    if reaches_others:
        cluster.surprises.append(f"{node} should have been refused, but logged no refusal: {cluster.log_end(node)}")
    return ""
