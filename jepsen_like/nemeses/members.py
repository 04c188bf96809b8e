"""Changes the membership and the timing of a running cluster, as an operator would."""

import contextlib
import random
from collections.abc import Callable, Mapping, Sequence

from jepsen_like.cluster.cluster import CALL_TIMEOUT_S
from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.cluster.programs import Raftstore
from jepsen_like.nemeses.disk import back
from jepsen_like.nemeses.fault import Detail, Done, NotNow, check_whole, named, one_or_leader
from raftstore.client import Client
from raftstore.errors import RaftstoreError
from raftstore.members import ClusterMap, Member, Setting
from raftstore.testing.waiting import WaitFailed, until

CHANGE_WAIT_S = 12.0  # how long to retry a change before giving up
DRAIN_WAIT_S = 4.0
POLL_S = 0.1
# The usual timing is in jepsen_like/cluster/programs.py. The checkers rely on it as an upper bound, so all values are
# shorter.
FAST: Mapping[str, Setting] = {
    "timing.election_timeout_min_ms": 200,
    "timing.election_timeout_max_ms": 400,
    "timing.heartbeat_interval_ms": 50,
    "timing.lease_ttl_ms": 1_000,
}

Edit = Callable[[ClusterMap], ClusterMap | None]  # returns the desired map, or None if nothing is left to do


class Members:
    """Remove a node and add it again, give it another address, or change the timing of all nodes and change it back.

    With `remove` the node hands off its sessions first, and comes back with its old disk. With `replace` it is killed,
    and comes back with an empty one.
    """

    name = "member"

    def why_not(self, cluster: FaultyCluster) -> str:
        if not isinstance(cluster.program, Raftstore):
            return "the members of this program cannot change while it runs"
        return "" if len(cluster.node_ids) > 2 else "a cluster needs three nodes to continue without one of them"

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return {"form": rng.choice(("remove", "replace", "address", "timing")), "target": one_or_leader(rng, nodes)}

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        form = detail["form"]
        if form == "timing":
            cluster.is_fast = True
            await change(cluster, lambda now: now.with_settings(dict(FAST)))
            return Done(list(cluster.node_ids), {"form": form})
        node = await named(cluster, detail["target"])
        check_whole(cluster)
        if form == "address":
            await self._move(cluster, node)
            return Done([node], {"form": form, "address": cluster.hosts.peer(node)})
        cluster.changing.add(node)
        cluster.removed.add(node)
        cluster.note_members(set(cluster.node_ids) - cluster.removed)
        try:
            await self._remove(cluster, node, form)
        except NotNow:
            await self.heal(cluster)  # The change may have taken effect after all.
            raise
        return Done([node], {"form": form})

    async def _move(self, cluster: FaultyCluster, node: str) -> None:
        """Give the node a new address, in cluster.conf and in the cluster map, as an operator would."""
        await cluster.hosts.move(node)
        address = cluster.hosts.peer(node)

        def edit(now: ClusterMap) -> ClusterMap | None:
            found = now.member(node)
            if found is None or found.address == address:
                return None
            return now.with_member(found._replace(address=address))

        program = cluster.program
        assert isinstance(program, Raftstore)
        program.write_config(cluster.directory, cluster.node_ids, cluster.hosts)
        cluster.changing.add(node)
        try:
            await change(cluster, edit)
            await cluster.stop(node)
        finally:
            cluster.changing.discard(node)
            cluster.start(node)

    async def _remove(self, cluster: FaultyCluster, node: str, form: str) -> None:
        if form == "replace":
            cluster.kill(node)
        else:
            async with Client(cluster.endpoint(node), timeout_s=DRAIN_WAIT_S) as client:
                with contextlib.suppress(RaftstoreError):
                    await client.drain()
                with contextlib.suppress(RaftstoreError):  # It refuses unless it is the leader.
                    await client.transfer_leadership()
        await change(cluster, lambda now: now.without_member(node) if now.member(node) else None)
        if form == "replace":
            cluster.kill(node)  # Another fault may have started it.
            cluster.wipe(node)

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)
        await back(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        if cluster.is_fast:
            known = cluster.program.parameters()
            usual: dict[str, Setting] = {name: int(str(known[name.partition(".")[2]])) for name in FAST}
            await change(cluster, lambda now: now.with_settings(usual))
            cluster.is_fast = False
        for node in sorted(cluster.removed):
            await change(cluster, adding(Member(node, cluster.hosts.peer(node))))
            await cluster.stop(node)  # It may not know yet that it was removed.
            cluster.lost_disks.add(node)  # Until it has its vote again, no other disk may be lost.
            cluster.removed.discard(node)
            cluster.changing.discard(node)
            cluster.start(node)


def adding(member: Member) -> Edit:
    """Return the change that adds this member, unless it is already in the cluster."""
    return lambda now: None if now.member(member.node_id) else now.with_member(member)


async def change(cluster: FaultyCluster, edit: Edit) -> None:
    """Request a cluster map change until it takes effect.

    Raises NotNow with the last refusal if that takes too long.
    """
    said = "no node responded"

    async def is_in_force() -> bool:
        nonlocal said
        refusal = await asked(cluster, edit)
        said = refusal or said
        return refusal is None

    try:
        await until(is_in_force, within_s=CHANGE_WAIT_S, poll_s=POLL_S)
    except WaitFailed, TimeoutError:
        raise NotNow(said) from None


async def asked(cluster: FaultyCluster, edit: Edit) -> str | None:
    """Request a cluster map change from each node in turn. Returns None if it is in effect, or the last refusal.

    Nodes that are being removed are not asked. If no node answers, the result is empty.
    """
    said = ""
    for node in cluster.node_ids:
        if node in cluster.removed or not cluster.is_running(node) or cluster.is_frozen(node):
            continue
        try:
            async with Client(cluster.endpoint(node), timeout_s=CALL_TIMEOUT_S) as client:
                now = await client.cluster_map(consistency="linearizable")  # A restarted node may have an old one.
                wanted = None if now is None else edit(now)
                if wanted is not None:
                    await client.change_map(wanted)
                if now is not None:
                    return None
        except RaftstoreError as problem:
            said = f"{node}: {problem}"
    return said
