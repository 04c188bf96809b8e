"""Upgrades the cluster to its next release under load, node by node, until the leader raises the protocol level.

That release is hypothetical. `jepsen_like/sim/releases.py` describes how it differs.

While a member has the old release, nodes of both releases work together, and a node may be rolled back. The level must
not rise then, even if an operator asks for it. Once it has risen, a rollback is impossible. From then on each fault
starts one node with the old release, and that node must not serve.
"""

import contextlib
import random
from collections.abc import Sequence

from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.cluster.programs import Raftstore
from jepsen_like.nemeses.fault import Detail, Done, NotNow, check_whole, started_to_be_refused
from jepsen_like.sim.releases import NEW
from raftstore.client import Client
from raftstore.errors import RaftstoreError
from raftstore.testing.waiting import WaitFailed, until

SERVES_WAIT_S = 10.0  # how long an operator waits for a node after changing its release
RISE_WAIT_S = 10.0  # how long an operator waits for the higher level after the last upgrade
CHANGE_ANSWER_S = 12.0  # A node asks the leader for up to ten seconds.
POLL_S = 0.1
NEEDED = f"speaks level {NEW}"  # part of the message that says which release to install


class Upgrade:
    """Install the next release on some nodes, and wait for the higher protocol level when all have it."""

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
        rolled_back = None
        for node in [node for node in detail["order"] if node not in cluster.upgraded][: detail["installs"]]:
            if detail["goes_back"] and set(cluster.node_ids) - cluster.upgraded == {node}:
                rolled_back = await roll_back_briefly(cluster, detail["order"])
            if node not in cluster.changing:
                await install(cluster, node)
                installed.append(node)
                await raise_too_early(cluster)
        if cluster.upgraded != set(cluster.node_ids) or cluster.changing:
            return Done(installed, {"form": "install"})
        await wait_for_rise(cluster)
        check_whole(cluster)
        node = detail["order"][0]
        cluster.changing.add(node)
        said = await start_outdated(cluster, node)
        return Done([node], {"form": "outdated", "installed": installed, "rolled_back": rolled_back, "said": said})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        for node in sorted(cluster.changing - cluster.upgraded) if cluster.level_may_rise else ():
            if await cluster.serves(node):
                cluster.surprises.append(f"{node} serves with the old release at protocol level {NEW}")
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        for node in sorted(set(cluster.node_ids) - cluster.upgraded) if cluster.level_may_rise else ():
            await install(cluster, node)


async def install(cluster: FaultyCluster, node: str, *, is_next: bool = True) -> None:
    """Stop a node gracefully, start it with the next or the current release, and wait briefly until it serves."""
    cluster.note_ends()  # before the cluster forgets which release exited
    (cluster.upgraded.add if is_next else cluster.upgraded.discard)(node)
    cluster.note_members(set(cluster.node_ids) - cluster.removed)
    cluster.changing.add(node)
    await cluster.stop(node)
    cluster.changing.discard(node)
    cluster.start(node)
    with contextlib.suppress(WaitFailed):  # Other faults may keep it from serving.
        await until(lambda: cluster.serves(node), within_s=SERVES_WAIT_S, poll_s=POLL_S)


async def roll_back_briefly(cluster: FaultyCluster, order: Sequence[str]) -> str | None:
    """Give an upgraded node the old release, and then the next one again. Returns that node, if there is one.

    It does nothing while another fault changes a node, because the removal of a member may let the level rise.
    """
    node = next((node for node in order if node in cluster.upgraded), None)
    if node is None or cluster.changing or cluster.level_may_rise:
        return None
    await install(cluster, node, is_next=False)
    await raise_too_early(cluster)
    if node not in cluster.changing:
        await install(cluster, node)
    return node


async def raise_too_early(cluster: FaultyCluster) -> None:
    """Ask the leader for the higher protocol level while a member has the old release.

    It is a surprise if the leader agrees, or has already raised the level.
    """
    leader = await cluster.leader()
    if leader is None or cluster.level_may_rise:
        return
    async with Client(cluster.endpoint(leader), timeout_s=CHANGE_ANSWER_S) as client:
        try:
            now = await client.cluster_map()
            if now is None:
                return
            if now.level < NEW:
                await client.change_map(now.with_level(NEW))
        except RaftstoreError:
            return  # The leader has refused, or another fault has interfered.
    if not cluster.level_may_rise:  # Another fault may have removed the last old member meanwhile.
        outdated = min(set(cluster.node_ids) - cluster.upgraded)
        cluster.surprises.append(f"the protocol level rose, although {outdated} does not support it")


async def wait_for_rise(cluster: FaultyCluster) -> None:
    """Wait until all nodes use the higher protocol level. Raises NotNow if other faults prevent that."""

    async def has_risen() -> bool:
        statuses = [await cluster.status(node) for node in cluster.node_ids]
        return all(status is not None and status["level"] == NEW for status in statuses)

    try:
        await until(has_risen, within_s=RISE_WAIT_S, poll_s=POLL_S)
    except WaitFailed, TimeoutError:
        raise NotNow(f"not all nodes have reached protocol level {NEW}") from None


async def start_outdated(cluster: FaultyCluster, node: str) -> str:
    """Start a node with the old release after the level has risen. Returns its log line about the required release."""
    cluster.note_ends()
    cluster.upgraded.discard(node)
    await cluster.stop(node)
    return await started_to_be_refused(cluster, node, NEEDED)
