"""Schedules in which an operator restores a cluster at the worst possible moment, or incorrectly."""

from collections.abc import Callable
from copy import deepcopy
from random import Random

from jepsen_like.sim.callers.load import Known
from jepsen_like.sim.cluster.clone import copy_of
from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.faults.restore import Source, begin_again, read_backup, read_survivor
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from raftstore.core.leader import ENTRIES_IN_FLIGHT_MAX

WAITS_MS = 8_000  # longer than an old lease plus an election
TRIES_MAX = 500


def _lose_all(run: ScriptedRun, *but: SimMachine) -> None:
    """Lose the cluster's majority permanently. All machines except `but` get empty disks."""
    run.world.lose_cluster()
    for machine in run.world.machine_list:
        if machine not in but:
            run.world.kill(machine)
            machine.wipe()


def _back_up(run: ScriptedRun) -> Source:
    """Take a backup of the cluster."""
    leader, began, files = run.leader, run.world.scheduler.now, list[bytes]()

    async def save() -> None:
        files.append(b"".join([piece async for piece in leader.node.snapshot()]))

    run.world.steer(leader, save)
    run.until("there is a backup", lambda: bool(files))
    return read_backup(files[0], began)


def old_owner_keeps_running(run: ScriptedRun) -> None:
    """A session's owner is isolated and the third node is lost. The survivor recovers and requests the session."""
    run.until_ready()
    owner = run.leader
    run.do(owner, "create")
    run.wait(500)
    _recover_beside(run, owner, run.others(owner)[0].machine, run.cut(owner), "failover")


def owner_of_an_unknown_session_keeps_running(run: ScriptedRun) -> None:
    """The same, but the survivor never saw the session. A client arrives there and creates it again."""
    run.until_ready()
    owner = run.leader
    survivor = run.others(owner)[0]
    heal = run.cut(survivor)
    run.do(owner, "create")
    heal_owner = run.cut(owner)
    heal()
    run.known.session = None
    _recover_beside(run, owner, survivor.machine, heal_owner, "create")


def _recover_beside(
    run: ScriptedRun, owner: Process, survivor: SimMachine, heal: Callable[[], None], kind: str
) -> None:
    """Recover the cluster from the survivor while the old owner is still active, and try to acquire its session."""
    run.world.kill(survivor)
    source = read_survivor(survivor)
    _lose_all(run, owner.machine)
    begin_again(run.world, survivor, source, Random(1))
    run.world.start(survivor)
    run.until("it is open", lambda: run.process(survivor.node_id).core is not None)
    for _ in range(TRIES_MAX):
        asked = run.ask(run.process(survivor.node_id), kind)
        run.until(f"the {kind} is answered", lambda asked=asked: asked.outcome is not None)  # type: ignore[misc]
        if asked.outcome == "ok":
            break
        run.wait(10)
    run.world.kill(owner.machine)
    owner.machine.wipe()
    heal()
    for machine in run.world.machine_list:
        run.world.start(machine)
    run.until_ready()


def log_behind_the_audit_trail(run: ScriptedRun) -> None:
    """A survivor's log has lost the entries that other nodes replicated to it, but its audit trail has their events.

    The log has uncommitted entries in their place, whose events have the same numbers.
    """
    run.until_ready()
    old = run.leader
    survivor, others = old.machine, run.others(old)
    heal = run.cut(old)
    run.ask(old, "create")
    run.load.do(old, Known(2), "create", Usual())
    run.wait(100)
    run.world.kill(survivor)  # This prevents a retry of those requests.
    before = deepcopy(survivor.disk)
    run.until(
        "the others have a leader", lambda: run.world.leader() in others and run.leader.core.why_refused() is None
    )
    run.create_at_once(run.leader, 1)
    heal()
    run.world.start(survivor)
    run.until_ready()
    run.wait(2_000)
    run.world.kill(survivor)
    survivor.disk.wipe(but=str(survivor.config.node(survivor.node_id).audit_dir))
    before.kill(run.world.scheduler.now)
    before.names |= survivor.disk.names
    survivor.disk = before
    source = read_survivor(survivor)
    _lose_all(run, survivor)
    begin_again(run.world, survivor, source, Random(1))
    for machine in run.world.machine_list:
        run.world.start(machine)
    run.until_ready()


def backup_on_two_nodes(run: ScriptedRun) -> None:
    """A backup is restored on two nodes, as other databases require. Each of them would bootstrap a cluster."""
    run.until_ready()
    run.do(run.leader, "create")
    source = _back_up(run)
    _lose_all(run)
    first, second, third = run.world.machine_list
    for machine in (first, second):
        begin_again(run.world, machine, source, Random(machine.node_id))
    for machine in (first, second, third):
        run.world.start(machine)
    run.wait(WAITS_MS)
    run.known.ended()
    for machine in (first, second):
        run.ask(run.process(machine.node_id), "create")
        run.wait(1_000)
    joined = run.process(third.node_id).core.raft.cluster_id  # that of whichever node reached it first
    lonely = second if run.process(first.node_id).core.raft.cluster_id == joined else first
    run.world.kill(lonely)
    lonely.wipe()
    run.world.start(lonely)
    run.until_ready()
    run.do(run.process(lonely.node_id), "create")


def old_majority_returns(run: ScriptedRun) -> None:
    """Two nodes were only powered off. One contacts the successor. Later both start, and cannot reach it."""
    run.until_ready()
    run.do(run.leader, "create")
    survivor, first, second = run.world.machine_list
    for machine in run.world.machine_list:
        run.world.kill(machine)
    source = read_survivor(survivor)
    run.world.lose_cluster()
    begin_again(run.world, survivor, source, Random(1))
    run.world.start(survivor)
    run.until("the successor leads", lambda: run.world.leader() is not None)
    run.world.start(first)
    run.wait(WAITS_MS)
    heal = run.cut(run.process(survivor.node_id))
    run.world.kill(first)
    for machine in (first, second):
        run.world.start(machine)
    run.wait(WAITS_MS)
    for machine in (first, second):
        run.world.kill(machine)
        machine.wipe()
        run.world.start(machine)
    heal()
    run.until_ready()


def majority_starts_from_images(run: ScriptedRun) -> None:
    """Two machines go back to images of their disks, and the third one starts last. It is recovered in the end."""
    world = run.world
    run.until_ready()
    newest = run.leader.machine
    others = [machine for machine in world.machine_list if machine is not newest]
    images = {machine: copy_of(machine.disk, world.scheduler.now, Random(1)) for machine in others}
    run.do(run.leader, "create")
    run.wait(WAITS_MS)
    for machine in world.machine_list:
        world.kill(machine)
    world.is_rolled_back = True
    for machine, image in images.items():
        machine.disk = image
        world.start(machine)
    run.until("the old copies have a leader", lambda: world.leader() is not None)
    world.start(newest)
    end = world.scheduler.now + WAITS_MS * MS
    if not world.scheduler.run_until(end, lambda: "COMMITS_FORGOTTEN" in str(newest.refused)):
        world.violation("forgotten", f"{newest.node_id} still starts, and may lose the last copy of committed entries")
        return
    run.faults.recover_from(newest)
    world.is_rolled_back = False
    for machine in world.machine_list:
        world.start(machine)
    run.until_ready()


def leader_restarts_with_uncommitted_entries(run: ScriptedRun) -> None:
    """An isolated leader has as many entries in flight as it may. It restarts, and the next leader replaces them."""
    run.until_ready()
    old = run.leader
    heal = run.cut(old)
    for slot in range(ENTRIES_IN_FLIGHT_MAX + 1):
        run.load.do(old, Known(slot), "create", Usual())
        run.wait(10)
    run.world.kill(old.machine)
    run.world.start(old.machine)
    run.until("the others have a leader", lambda: run.world.leader() is not None)
    heal()
    run.until_ready()


RESTORE_SCHEDULES: dict[str, Schedule] = {
    "audit-trail-overlaps": Schedule(quiet_plan(), log_behind_the_audit_trail),
    "commits-not-proven": Schedule(quiet_plan(), majority_starts_from_images),
    "commits-overestimated": Schedule(quiet_plan(), leader_restarts_with_uncommitted_entries),
    "forgotten-commits-not-marked": Schedule(quiet_plan(), majority_starts_from_images),
    "former-owners-forgotten": Schedule(quiet_plan(), old_owner_keeps_running),
    "joins-beside-former-owners": Schedule(quiet_plan(), owner_of_an_unknown_session_keeps_running),
    "replaced-cluster-goes-on": Schedule(quiet_plan(), old_majority_returns),
    "replacement-forgotten": Schedule(quiet_plan(), old_majority_returns),
    "restored-node-leads-alone": Schedule(quiet_plan(), backup_on_two_nodes),
}
