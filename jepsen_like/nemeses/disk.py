"""Disk faults: errors and latency while the node runs, and corruption or wipes while it is stopped.

A node may exit when its disk fails, and is restarted once the disk works. A node whose files were damaged may refuse to
start, now or later. It is then rebuilt by the next wait for the nodes: it restarts with an empty disk, and the history
records that. Only one disk at a time is damaged or wiped, because the cluster guarantees only the data that a majority
has on disk.
"""

import asyncio
import contextlib
import random
from collections.abc import Sequence
from pathlib import Path

from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.nemeses.fault import Detail, Done, NotNow, check_whole, minority, named, one_or_leader
from raftstore.testing.waiting import WaitFailed, until

ERRORS = {"write-eio": ("writes", "EIO"), "full": ("writes", "ENOSPC"), "sync-eio": ("syncs", "EIO")}
DAMAGES = ("flip", "truncate")
EXIT_WAIT_S = 0.5  # Most processes exit this soon after a failed write, so they restart when their fault ends.
POLL_S = 0.1
DAMAGED_BYTES_MIN = 8_192  # smaller files are not damaged
SNAPSHOT_SHARE = 0.5  # the share of corruptions that hit a snapshot, if there is one
BACK_WAIT_S = 20.0  # how long to wait until a node with an empty disk has caught up


class Disk:
    """Inject disk errors or latency through the shim, or damage a file while the node is down (`flip`, `truncate`)."""

    name = "disk"

    def why_not(self, cluster: FaultyCluster) -> str:
        return cluster.unavailable.get("disk errors", "")

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        form = rng.choice((*ERRORS, "slow", "slow", *DAMAGES))
        targets = minority(rng, nodes) if form == "slow" and rng.random() < 0.6 else [one_or_leader(rng, nodes)]
        if form == "slow" and rng.random() < 0.2:
            targets = sorted(nodes)
        return {
            "form": form,
            "targets": targets,
            "delay_ms": rng.choice((5, 50, 300, 1_500)),
            "file": rng.random(),
            "place": rng.random(),
        }

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        nodes = [await named(cluster, target) for target in detail["targets"]]
        form = detail["form"]
        if form in DAMAGES:
            return self._damage(cluster, nodes[0], detail)
        for node in nodes:
            shim = cluster.shims[node]
            if form != "slow":
                cluster.may_end.add(node)
            if form == "slow":
                shim.slow_syncs(detail["delay_ms"])
            elif ERRORS[form][0] == "writes":
                shim.fail_writes(ERRORS[form][1])
            else:
                shim.fail_syncs(ERRORS[form][1])
        return Done(nodes, {"form": form, **({"delay_ms": detail["delay_ms"]} if form == "slow" else {})})

    def _damage(self, cluster: FaultyCluster, node: str, detail: Detail) -> Done:
        check_whole(cluster)
        cluster.kill(node)
        what = damage(cluster.data_dir(node), detail["form"], detail["file"], detail["place"])
        if what is not None:
            cluster.damaged.add(node)
            cluster.lost_disks.add(node)  # `FaultyCluster.note_serving` removes it
        cluster.start(node)
        if what is None:
            raise NotNow(f"{node} has no file yet that could be damaged")
        return Done([node], {"form": detail["form"], "file": what})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)
        await back(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        for shim in cluster.shims.values():
            shim.heal_disk()
        ailing = set(cluster.may_end)
        if ailing:
            await asyncio.sleep(EXIT_WAIT_S)  # a node that has just hit the error may be about to exit
        cluster.had_disk_errors |= ailing
        cluster.start_all()
        cluster.may_end -= ailing


async def back(cluster: FaultyCluster) -> None:
    """Wait a bounded time for all nodes that lost their disks to recover. Until then no other disk may be lost."""

    async def are_back() -> bool:
        for node in sorted(cluster.lost_disks):
            if await cluster.serves(node):
                cluster.note_serving(node)
        cluster.revive()
        return not cluster.lost_disks

    with contextlib.suppress(WaitFailed):
        await until(are_back, within_s=BACK_WAIT_S, poll_s=POLL_S)


def damage(data_dir: Path, form: str, which: float, place: float) -> str | None:
    """Damage one log segment or snapshot. Returns which one and where, or None if there is none.

    `which` and `place`, from 0 to 1, choose the file and the place in it. The end of a log is never damaged, because a
    node cannot distinguish such damage from a crash, and repairs it silently.
    """
    files = [path for path in sorted(data_dir.rglob("*")) if path.is_file() and written_bytes(path) > DAMAGED_BYTES_MIN]
    logs = [path for path in files if path.suffix == ".wal"]
    snapshots = [path for path in files if "snapshot" in str(path.relative_to(data_dir))]
    chosen = snapshots if snapshots and (which < SNAPSHOT_SHARE or not logs) else logs
    if not chosen:
        return None
    path = chosen[int(which * len(chosen))]
    at = int(place * 0.8 * written_bytes(path))
    with path.open("r+b") as file:
        if form == "truncate":
            file.truncate(at)
        else:
            file.seek(at)
            byte = file.read(1)[0]
            file.seek(at)
            file.write(bytes([byte ^ (1 << (at % 8))]))
    return f"{path.relative_to(data_dir)} at {at}"


def written_bytes(path: Path) -> int:
    """Return the used length of a file. Segments are preallocated and padded with zeros."""
    return len(path.read_bytes().rstrip(b"\0"))


class Wipe:
    """Kill a node and empty its disk. The node starts again when the fault stops, with nothing but its certificate."""

    name = "wipe"

    def why_not(self, cluster: FaultyCluster) -> str:
        return "" if len(cluster.node_ids) > 2 else "the cluster has no other majority that could restore the data"

    def plan(self, rng: random.Random, nodes: Sequence[str]) -> Detail:
        return {"target": one_or_leader(rng, nodes)}

    async def start(self, cluster: FaultyCluster, detail: Detail) -> Done:
        node = await named(cluster, detail["target"])
        check_whole(cluster)
        cluster.kill(node)
        cluster.wipe(node)
        return Done([node], {})

    async def stop(self, cluster: FaultyCluster, detail: Detail) -> None:
        await self.heal(cluster)
        await back(cluster)

    async def heal(self, cluster: FaultyCluster) -> None:
        cluster.start_all()
