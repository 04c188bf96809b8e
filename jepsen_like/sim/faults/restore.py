"""A cluster loses its majority permanently, and an operator restores it using the code behind the real commands.

`raftstore recover` uses the data of one survivor, which may be stale. `raftstore snapshot restore` uses a backup.
Meanwhile an isolated previous owner may still act for its sessions. Later, the nodes that kept their disks connect to
the new cluster. An operator gives them empty disks, and the old disks may return once more.

A majority of the old data directories never runs again. A lagging node may still use an old cluster map, so this
applies to every map that was ever in a log.

Allowed by docs/concepts/never-two.md, "Assumptions": "Operators meet the conditions that no program can check: before
a takeover from a gateway without a gate, and before a restore."
"""

from collections.abc import Collection, Sequence
from pathlib import Path
from random import Random
from typing import NamedTuple

from jepsen_like.history_values import restore_value
from jepsen_like.sim.cluster.losses import observing_recovery
from jepsen_like.sim.cluster.process import SimMachine
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.faults.members import COMES_BACK_MS, MemberFaults
from jepsen_like.sim.machine.disk import SimDisk
from jepsen_like.sim.machine.virtual_time import MS
from raftstore.audit.trail import AuditTrail
from raftstore.errors import StorageError
from raftstore.manage.backup.recovery import make_directory
from raftstore.manage.backup.saving import SavedState, load_backup, stopped_node
from raftstore.manage.errors import ProcedureError
from raftstore.members import LEVEL_MAX, LEVEL_MIN, ClusterMap
from raftstore.ownership.records import lease_length_ms, params_of

BACKUP = Path("/backup.snap")
BACK_UPS_MAX = 20  # how many times an operator retries a backup
BACK_UP_AGAIN_MS = 300
OPS_BETWEEN_MAX = 1_000_000  # more transitions than any run makes after a restore
SLOW_CLOCK = 1.2  # A lease can last this many times longer in world time.


class Source(NamedTuple):
    """The data to restore: a survivor's `disk`, or otherwise a backup that was started at `saved_from`."""

    saved: SavedState
    disk: SimDisk | None = None
    saved_from: int | None = None


def read_backup(file: bytes, began: int) -> Source:
    """Read a backup as `raftstore snapshot restore` does."""
    shelf = SimDisk(Random(0))
    shelf.open(str(BACKUP), create=True).pwrite(file, 0)
    return Source(load_backup(BACKUP, shelf), saved_from=began)


def read_survivor(machine: SimMachine) -> Source:
    """Read the data of a stopped node and complete its audit trail, as `raftstore recover` does."""
    config, node_id, disk = machine.config, machine.node_id, machine.disk
    node = config.node(node_id)
    trail = AuditTrail(
        node.audit_dir,
        cluster=config.cluster,
        node_id=node_id,
        bounds=config.audit,
        on_problem=lambda *_: None,
        disk=disk,
    )
    with observing_recovery(machine.world.record), stopped_node(node.data_dir, disk, trail) as saved:
        trail.close(0)
        return Source(saved, disk)


def begin_again(world: World, founder: SimMachine, source: Source, rng: Random, above: int = 0) -> int:
    """Run the restore on the disk of `founder`, which must be down, and record it in the history.

    Return the number above which the new cluster starts counting.
    """
    node = world.config.node(founder.node_id)
    founder.disk = disk = source.disk or founder.disk
    disk.heal()  # The command fails on a disk that is full or broken, so the operator repairs that first.
    disk.wipe(but=str(node.audit_dir) if source.disk else None)
    disk.begin(world.scheduler.now)
    begun = make_directory(
        disk,
        str(node.data_dir),
        world.config,
        founder.node_id,
        source.saved,
        source.disk is not None,
        "an operator",
        founder.clock.wall_ms(),
        above,
        entropy=rng.randbytes,
    )
    disk.kill(disk.cursor)  # Everything that was synced is durable.
    value = restore_value(source.saved.machine, begun, source.saved_from, away(world)) | {"event_seq": world.event_seq}
    world.record("nemesis", "info", "restore", node=founder.node_id, value=value)
    return begun.floor


def use_config(world: World, members: Collection[str]) -> None:
    """Install a new `cluster.conf` on all machines. A node that is not listed in it adds its own table."""
    world.config = world.plan.config(sorted(members))
    for machine in world.machine_list:
        machine.config = world.plan.config(sorted({*members, machine.node_id}))


def away(world: World) -> list[str]:
    """Return the nodes that hold data from a lost cluster."""
    return [machine.node_id for machine in world.machine_list if machine.disk.cluster_id in world.lost]


def _lease_ms(cluster_map: ClusterMap) -> int:
    return lease_length_ms(params_of(cluster_map))


class RestoreFaults(MemberFaults):
    """Losses that no cluster survives, and how operators recover from them."""

    _above = 0  # exceeds all epochs and versions of the previous clusters

    def _restore(self, rng: Random, target: SimMachine) -> str | None:
        """Schedule the loss of the majority. The target is the node that may keep running for a while."""
        newest = self.world.maps.newest
        if newest is None or newest.level > LEVEL_MAX:
            return None
        self.rivals.let_own(target.node_id, rng)
        able = [machine for machine in self.world.machine_list if machine is not target and machine.is_up]
        if not able or rng.random() < 0.5:
            self._back_up(rng, target, BACK_UPS_MAX)
            return f"from a backup, without {target.node_id}"
        survivor = rng.choice(able)
        lost_ms, way = rng.randint(20, 3_000), rng.choice(("cut", "cut", "hangs", "knows"))
        if way == "cut":  # It misses everything from now on.
            self._cut(rng, "restore", survivor, self._both_ways([survivor.node_id], self._others(survivor)))
        elif way == "hangs":  # It receives everything, but only its audit files persist it.
            log = survivor.config.node(survivor.node_id).data_dir / "wal"
            survivor.disk.hang(self.world.scheduler.now + lost_ms * MS, str(log))
        self.world.later(lost_ms * MS, self._lose_all_but, rng, target, survivor)
        return f"from {survivor.node_id}, without {target.node_id}"

    def _back_up(self, rng: Random, target: SimMachine, tries: int) -> None:
        """Take a backup as `raftstore snapshot save` does, and lose the majority some time later."""
        process, began = self.rivals.load.any_node(rng), self.world.scheduler.now

        async def save() -> None:
            assert process is not None
            file = b"".join([piece async for piece in process.node.snapshot()])
            wait_ms = rng.choice((0, 500, 8_000)) * rng.random()
            self.world.later(int(wait_ms * MS), self._lose_all, rng, target, file, began)

        def on_result(done: bool) -> None:
            if not done and tries and not self.world.is_ending:
                self.world.later(BACK_UP_AGAIN_MS * MS, self._back_up, rng, target, tries - 1)

        if process is None:
            on_result(False)
        else:
            self.world.steer(process, save, on_result)

    # --- the loss --------------------------------------------------------------------------------------------
    def _lose_all(self, rng: Random, target: SimMachine, file: bytes, began: int) -> None:
        """Lose the majority, with a backup available."""
        if not self.world.is_ending and self.world.maps.newest is not None:
            kept = self._choose_kept(rng, target)
            founder = rng.choice([machine for machine in self.world.machine_list if machine not in kept])
            self._lose(rng, kept, founder, read_backup(file, began))

    def _lose_all_but(self, rng: Random, target: SimMachine, survivor: SimMachine) -> None:
        """Lose the majority and recover from a survivor, unless its disk has already failed."""
        world, disk = self.world, survivor.disk
        is_sound = survivor.is_up and not disk.is_damaged and not disk.failures
        if world.is_ending or world.maps.newest is None or not is_sound or not world.is_member(survivor):
            return
        survivor.lose_power(rng.random())
        disk.heal()
        try:
            source = read_survivor(survivor)
        except StorageError as problem:
            world.violation("cannot_recover", f"{survivor.node_id}: {problem}")
        except ProcedureError:  # It has not joined the cluster yet, so no operator would choose it.
            self._down(rng, "restore", survivor)
        else:
            self._lose(rng, self._choose_kept(rng, target, survivor), survivor, source)

    def _choose_kept(self, rng: Random, target: SimMachine, survivor: SimMachine | None = None) -> list[SimMachine]:
        """Choose the machines that keep their disks."""
        others = [machine for machine in self.world.machine_list if machine is not target]
        kept: list[SimMachine] = []
        for machine in (target, *rng.sample(others, rng.randint(0, len(others)))):
            left = [(other.node_id, other.disk.store_id) for other in (*kept, machine)]
            if machine is not survivor and not self.world.maps.can_continue(left):
                kept.append(machine)
        return kept

    def _lose(self, rng: Random, kept: Sequence[SimMachine], founder: SimMachine, source: Source) -> None:
        """Destroy the disks of all machines except those in `kept`, which are isolated instead."""
        world = self.world
        longest_ms = max(map(_lease_ms, world.maps.written))
        world.lose_cluster()
        for machine in world.machine_list:
            machine.aside = None
            if machine in kept:
                continue
            if machine.is_up and rng.random() < 0.5:
                world.kill(machine)  # Its kernel keeps running.
            elif machine.is_up:
                machine.lose_power(0.0)
            machine.exchange_disk()
            machine.aside = None
            self._until(rng, "restore", machine, lambda m=machine: world.start(m), rng.randint(0, 3_000))  # type: ignore[misc]
        stay = [machine.node_id for machine in kept]
        for machine in kept:
            rest = [node_id for node_id in world.node_ids if node_id not in stay]
            self._cut(rng, "restore", machine, self._both_ways([machine.node_id], rest))
            self._until(rng, "restore", machine, lambda m=machine: self._replace_disk(rng, m))  # type: ignore[misc]
        members = {founder.node_id, *source.saved.cluster_map.node_ids} & {*world.node_ids}
        use_config(world, members - {*stay} if rng.random() < 0.5 else members)
        # The new cluster takes the lease length from the saved map and from its own map.
        known_ms = max(map(_lease_ms, (source.saved.cluster_map, world.config.first_map("", LEVEL_MIN, {}))))
        wait_ms = longest_ms * SLOW_CLOCK if longest_ms > known_ms else rng.choice((0, 20, 2_000)) * rng.random()
        self._until(rng, "restore", founder, lambda: self._begin(rng, founder, source), wait_ms)

    # --- the operator ----------------------------------------------------------------------------------------
    def recover_from(self, survivor: SimMachine) -> None:
        """Stop the whole cluster, recover it from this node, and give the others empty disks. All are left down."""
        world = self.world
        for machine in world.machine_list:
            world.kill(machine)
        source = read_survivor(survivor)
        world.lose_cluster()
        for machine in world.machine_list:
            machine.aside = None
            if machine is not survivor:
                machine.wipe()
        use_config(world, source.saved.cluster_map.node_ids)
        self._above = begin_again(world, survivor, source, world.rng, self._above) + OPS_BETWEEN_MAX

    def _begin(self, rng: Random, founder: SimMachine, source: Source) -> None:
        """Restore the cluster, and have other nodes request the sessions of the absent ones."""
        self.world.kill(founder)
        self._above = begin_again(self.world, founder, source, rng, self._above) + OPS_BETWEEN_MAX
        self.world.start(founder)
        for node_id in away(self.world):
            self.rivals.contest(node_id, rng)

    def _replace_disk(self, rng: Random, machine: SimMachine) -> None:
        """Give the node an empty disk, as an operator would. The old disk may return for a while."""
        if machine.disk.cluster_id in self.world.lost:
            self.world.kill(machine)
            machine.exchange_disk()
            self.world.start(machine)
            for _ in range(rng.choice((0, 2))):
                self.world.later(rng.randint(100, COMES_BACK_MS) * MS, self._exchange, rng, machine)
