"""Destroys a majority of the disks, and restores the cluster under load, as an operator would.

With the form `snapshot`, a backup is saved, the disks are lost a moment later, and a new cluster starts from the
backup. With `recover`, it starts from the disk of one survivor.

One other node of the previous cluster keeps its disk. It may keep running alongside the new cluster, cut off from all
others, and then acts for its sessions until its lease expires. Later it comes back with its old disk, and must stop.
After that it gets an empty disk, and joins the new cluster.
"""

import asyncio
import random
from collections.abc import Sequence
from pathlib import Path

import raftstore.manage.backup.saving
from jepsen_like.cluster.faulty import FaultyCluster, Restoration
from jepsen_like.cluster.programs import Raftstore
from jepsen_like.history_values import restore_value
from jepsen_like.nemeses.disk import back
from jepsen_like.nemeses.fault import Detail, Done, NotNow, check_whole, started_to_be_refused
from jepsen_like.nemeses.members import adding, change
from jepsen_like.sim.patching import patched
from jepsen_like.sim.releases import NEW
from raftstore.manage.backup.recovery import CONFIRMATION
from raftstore.manage.backup.saving import load_backup, stopped_node
from raftstore.members import Member
from raftstore.ownership import StateMachine
from raftstore.testing.waiting import WaitFailed, until

BEGINS_WAIT_S = 45.0  # how long to wait for a restored cluster, which waits for the leases of the previous one
POLL_S = 0.1
REFUSED = "REPLACED"  # logged by a node that contacts its cluster's replacement


class Restore:
    """Lose all disks but one or two, restore the cluster, and let an old disk come back."""

    name = "restore"

    def why_not(self, cluster: FaultyCluster) -> str:
        if not isinstance(cluster.program, Raftstore):
            return "this program has no backups"
        if cluster.hosts.kind != "namespaces":
            return "needs network namespaces, because a proxy on loopback answers for dead nodes too"
        return "" if len(cluster.node_ids) > 2 else "a cluster needs three nodes to lose a majority and keep one"

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return {
            "form": rng.choice(("snapshot", "recover")),
            "order": rng.sample(list(nodes), len(nodes)),
            "backup_age_s": round(rng.uniform(0, 3), 3),
            "lives_on_s": round(rng.uniform(0.1, 5), 3) if rng.random() < 0.7 else 0,
        }

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        check_whole(cluster)
        first, former, *lost = detail["order"]
        backup = None
        saved_from = cluster.now_ns()
        if detail["form"] == "snapshot":
            backup = cluster.directory / f"{saved_from}.snap"
            status, said = await cluster.command(first, "snapshot", "save", str(backup))
            if status != 0:
                raise NotNow(f"no backup was saved: {said}")
            await asyncio.sleep(detail["backup_age_s"])
        elif first in cluster.damaged:
            raise NotNow(f"the files of {first} were damaged, so they cannot be used for recovery")
        check_whole(cluster)
        if cluster.is_upgrading:
            raise NotNow("the nodes are being upgraded")
        cluster.changing.update(cluster.node_ids)
        cluster.note_members([first, *lost])
        cluster.restoration = Restoration(first, former, lost, backup, saved_from, detail["lives_on_s"])
        await cluster.isolate(former)
        if not detail["lives_on_s"]:
            cluster.kill(former)
        lose(cluster, cluster.restoration)
        return Done([first, *lost], {"form": detail["form"], "former": former})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        case = cluster.restoration
        if case is None:
            return
        await begin_again(cluster, case)
        if not case.has_returned:
            if cluster.is_running(case.former):
                await asyncio.sleep(case.lives_on_s)
            await return_with_old_disk(cluster, case.former)
            cluster.kill(case.former)
            cluster.wipe(case.former)
            cluster.record("emptied", case.former, None)
            case.has_returned = True
        await change(cluster, adding(Member(case.former, cluster.hosts.peer(case.former))))
        cluster.restoration = None
        cluster.changing.discard(case.former)
        cluster.start(case.former)
        await back(cluster)
        if not cluster.lost_disks:
            cluster.regrowing.clear()


async def return_with_old_disk(cluster: FaultyCluster, former: str) -> None:
    """Restart a node with its disk from the previous cluster. The new cluster must refuse it, and it must stop."""
    cluster.kill(former)
    await cluster.isolate(None)
    await started_to_be_refused(cluster, former, REFUSED)
    if await cluster.serves(former):
        cluster.surprises.append(f"{former} is serving with a disk from the previous cluster")


def lose(cluster: FaultyCluster, case: Restoration) -> None:
    """Kill all nodes but `former`, and wipe the disks that are permanently lost."""
    members = [case.first, *case.lost]
    for node in members:
        cluster.kill(node)
    for node in case.lost if case.backup is None else members:
        cluster.wipe(node)
    cluster.lost_disks.discard(case.first)  # It gets the data that the new cluster starts from.


def state_in(directory: Path) -> StateMachine:
    """Return the state of a stopped node, whichever release it runs."""
    with patched(raftstore.manage.backup.saving, "LEVEL_MAX", NEW), stopped_node(directory) as found:
        return found.machine


async def begin_again(cluster: FaultyCluster, case: Restoration) -> None:
    """Start a new cluster, unless already done, and wait until it serves. Raises NotNow if that takes too long."""
    members = [case.first, *case.lost]
    program = cluster.program
    assert isinstance(program, Raftstore)
    if not case.has_begun:
        lose(cluster, case)  # Another fault may have started a node.
        program.write_config(cluster.directory, members, cluster.hosts)
        directory = cluster.data_dir(case.first)
        if case.backup is None:
            saved = await asyncio.to_thread(state_in, directory)
            saved_from = None
            words = ["recover", "--confirm", CONFIRMATION]
        else:
            saved = load_backup(case.backup).machine
            saved_from = case.saved_from
            words = ["snapshot", "restore", str(case.backup)]
        status, said = await cluster.command(case.first, *words, "--keep-sessions", "--node", case.first)
        if status != 0:
            raise NotNow(f"the cluster was not restored: {said}")
        begun = await asyncio.to_thread(state_in, directory)
        cluster.record("restore", case.first, restore_value(saved, begun, saved_from, [case.former]))
        case.has_begun = True
        cluster.regrowing.update(members)
        cluster.changing.difference_update(members)
        for node in members:
            cluster.start(node)
    try:
        await until(lambda: cluster.serves(case.first), within_s=BEGINS_WAIT_S, poll_s=POLL_S)
    except WaitFailed:
        raise NotNow(f"the restored cluster does not serve: {cluster.log_end(case.first)}") from None
    program.write_config(cluster.directory, cluster.node_ids, cluster.hosts)
