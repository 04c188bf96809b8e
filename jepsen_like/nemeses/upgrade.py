"""Upgrades the cluster to its next release, node by node, and raises the protocol level, all under load.

That release is hypothetical. `jepsen_like/sim/releases.py` describes how it differs.

Until the level rises, nodes of both releases work together, and a node may roll back to the old one. Operators keep
trying to raise the level, and must be refused. Once the level has risen, rollback is impossible. From then on each
fault starts one node with the old release, and that node must not serve.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence

from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.cluster.programs import Raftstore
from jepsen_like.nemeses.fault import Detail, Done, NotNow, check_whole, started_to_be_refused
from jepsen_like.nemeses.members import asked, change
from jepsen_like.sim.releases import NEW
from raftstore.client import Client
from raftstore.errors import RaftstoreError, Unavailable
from raftstore.members import ClusterMap
from raftstore.testing.waiting import WaitFailed, until

SERVES_WAIT_S = 10.0  # how long an operator waits for a node after changing its release
CHANGE_ANSWER_S = 12.0  # A node asks the leader for up to ten seconds.
POLL_S = 0.1
NEEDED = f"speaks level {NEW}"  # part of the message that says which release to install


class Upgrade:
    """Install the next release on some nodes, and raise the protocol level when all have it."""

    name = "upgrade"

    def why_not(self, cluster: FaultyCluster) -> str:
        return "" if isinstance(cluster.program, Raftstore) else "this program has no next release"

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return {
            "order": rng.sample(list(nodes), len(nodes)),
            "installs": rng.choice((max(1, len(nodes) // 2), len(nodes), len(nodes))),
            "goes_back": rng.random() < 0.5,
        }

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        check_whole(cluster)
        if cluster.is_upgrading:
            raise NotNow("the nodes are already being upgraded")
        cluster.is_upgrading = True
        try:
            return await self._upgrade(cluster, detail)
        finally:
            cluster.is_upgrading = False

    async def _upgrade(self, cluster: FaultyCluster, detail: Detail) -> Done:
        installed = []
        for node in [node for node in detail["order"] if node not in cluster.upgraded][: detail["installs"]]:
            if node not in cluster.changing:
                await install(cluster, node)
                installed.append(node)
                await raise_too_early(cluster)
        if cluster.upgraded != set(cluster.node_ids) or cluster.changing:
            return Done(installed, {"form": "install"})
        if detail["goes_back"] and cluster.may_go_back:
            await install(cluster, detail["order"][0], is_next=False)
            await raise_too_early(cluster)
            await install(cluster, detail["order"][0])
        misses_it = await raise_level(cluster, detail["order"])
        node = misses_it or next(node for node in detail["order"] if node not in cluster.changing)
        cluster.changing.add(node)
        said = await start_outdated(cluster, node)
        return Done([node], {"form": "outdated", "installed": installed, "misses_it": bool(misses_it), "said": said})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        for node in sorted(cluster.changing - cluster.upgraded) if not cluster.may_go_back else ():
            if await cluster.serves(node):
                cluster.surprises.append(f"{node} serves with the old release at protocol level {NEW}")
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        for node in sorted(set(cluster.node_ids) - cluster.upgraded) if not cluster.may_go_back else ():
            await install(cluster, node)


async def install(cluster: FaultyCluster, node: str, *, is_next: bool = True) -> None:
    """Stop a node gracefully, start it with the next or the current release, and wait briefly until it serves."""
    cluster.note_ends()  # before the cluster forgets which release exited
    (cluster.upgraded.add if is_next else cluster.upgraded.discard)(node)
    cluster.changing.add(node)
    await cluster.stop(node)
    cluster.changing.discard(node)
    cluster.start(node)
    with contextlib.suppress(WaitFailed):  # Other faults may keep it from serving.
        await until(lambda: cluster.serves(node), within_s=SERVES_WAIT_S, poll_s=POLL_S)


def raising(now: ClusterMap) -> ClusterMap | None:
    """Return the map with the higher protocol level, or None if it is already in effect."""
    return now._replace(version=now.version + 1, level=NEW) if now.level < NEW else None


async def raise_too_early(cluster: FaultyCluster) -> None:
    """Ask the leader for the higher protocol level while a member has the old release. It is a surprise if it agrees.

    If the answer gets lost, the leader may agree later, when all members have the next release.
    """
    leader = await cluster.leader()
    if leader is None:
        return
    async with Client(cluster.endpoint(leader), timeout_s=CHANGE_ANSWER_S) as client:
        try:
            now = await client.cluster_map()
            outdated = set(() if now is None else now.node_ids) - cluster.upgraded
            wanted = raising(now) if now is not None and outdated else None
            if wanted is not None:
                await client.change_map(wanted)
                cluster.surprises.append(f"the protocol level rose, although {min(outdated)} does not support it")
        except Unavailable:
            pass  # The leader has refused.
        except RaftstoreError:
            cluster.may_go_back = False


async def raise_level(cluster: FaultyCluster, order: Sequence[str]) -> str | None:
    """Raise the protocol level, unless already done. Raises NotNow if that is not confirmed in time.

    If possible, one follower is paused meanwhile, and killed afterwards. Its log then has no record of the new level.
    That node is returned.
    """
    cluster.may_go_back = False  # Even if the answer gets lost, the level may rise from now on.
    statuses = [status for node in order if (status := await cluster.status(node)) is not None]
    followers = [status["node"] for status in statuses if status["role"] == "follower" and status["level"] < NEW]
    for node in [node for node in followers if cluster.is_running(node)][:1]:
        cluster.changing.add(node)
        cluster.freeze(node)
        if await asked(cluster, raising) is None:
            cluster.kill(node)
            return str(node)
        if cluster.is_frozen(node):
            cluster.thaw(node)
        cluster.changing.discard(node)
    await change(cluster, raising)
    return None


async def start_outdated(cluster: FaultyCluster, node: str) -> str:
    """Start a node with the old release after the level has risen. Returns its log line about the required release."""
    cluster.note_ends()
    cluster.upgraded.discard(node)
    await cluster.stop(node)
    return await started_to_be_refused(cluster, node, NEEDED)
