"""Schedules in which one member keeps the protocol level from rising, until it has the new release too."""

from dataclasses import replace

from jepsen_like.sim.cluster.process import SimMachine
from jepsen_like.sim.releases import NEW, OLD
from jepsen_like.sim.schedules.script import TIMING, Schedule, ScriptedRun, quiet_plan
from raftstore.members import LEARNER

WATCH_MS = 1_000  # A leader that is going to raise the level does so within this time.
UPGRADED = replace(quiet_plan(), is_upgraded=True)


def upgrade(run: ScriptedRun, *machines: SimMachine) -> None:
    """Install the new release on these machines, one at a time."""
    for machine in machines:
        run.faults.install(machine, NEW)
        run.until_ready()


def upgrade_all_but_a_follower(run: ScriptedRun) -> tuple[SimMachine, SimMachine]:
    """Return the follower that still has the old release, and the other one."""
    run.until_ready()
    last, *others = run.world.machine_list
    upgrade(run, *others)
    if run.leader.machine is last:
        run.world.steer(run.leader, run.leader.node.transfer_leadership)
        run.until("another node leads", lambda: run.world.leader() not in (None, last.process))
        run.until_ready()
    return last, next(machine for machine in others if machine is not run.leader.machine)


def rolling_upgrade(run: ScriptedRun) -> None:
    """The last member gets the new release long after the others. An operator asks for the level meanwhile."""
    last, _ = upgrade_all_but_a_follower(run)
    run.ask_for_map(run.leader, lambda now: now.with_level(NEW))
    run.wait(WATCH_MS)
    upgrade(run, last)


def old_member_is_down(run: ScriptedRun) -> None:
    """The last member stops, and returns with the new release."""
    last, _ = upgrade_all_but_a_follower(run)
    run.world.kill(last)
    run.wait(WATCH_MS)
    last.release = NEW
    run.world.start(last)


def old_release_comes_back(run: ScriptedRun) -> None:
    """One follower is rolled back before the other is upgraded."""
    last, other = upgrade_all_but_a_follower(run)
    run.faults.install(other, OLD)
    run.until_ready()
    upgrade(run, last)
    run.wait(WATCH_MS)
    upgrade(run, other)


def upgraded_member_loses_power(run: ScriptedRun) -> None:
    """A learner has announced the new level, and is silent when the last voter is upgraded."""
    last, _ = upgrade_all_but_a_follower(run)
    learner = run.add(LEARNER)
    leader = run.leader
    learner.lose_power(1.0)
    run.wait(TIMING["election_timeout_max_ms"])
    run.faults.install(last, NEW)
    run.wait(WATCH_MS)
    if leader.core.journal.level == NEW:
        run.world.violation("level", f"{leader.node_id} raised the level, although {learner.node_id} had long been off")
    run.world.start(learner)


LEVEL_SCHEDULES: dict[str, Schedule] = {
    "level-never-rises": Schedule(UPGRADED, rolling_upgrade),
    "level-rises-past-an-old-member": Schedule(UPGRADED, rolling_upgrade),
    "level-rises-past-an-absent-member": Schedule(UPGRADED, old_member_is_down),
    "level-rises-past-a-silent-member": Schedule(UPGRADED, upgraded_member_loses_power),
    "level-of-a-former-release": Schedule(UPGRADED, old_release_comes_back),
    "level-raised-too-early": Schedule(UPGRADED, rolling_upgrade),
}
