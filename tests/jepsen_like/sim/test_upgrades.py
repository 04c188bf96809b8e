"""Tests of the protocol level's rise, when it meets a rollback or a change of the members."""

from collections.abc import Callable

import pytest

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.releases import NEW, OLD
from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules.levels import UPGRADED, WATCH_MS, upgrade, upgrade_all_but_a_follower
from jepsen_like.sim.schedules.script import TIMING, Schedule, ScriptedRun
from raftstore.members import LEARNER, VOTER, WITNESS


def passes(direct: Callable[[ScriptedRun], None]) -> None:
    """Run the script on three nodes with the old release. No check may find anything."""
    result = run_plan(UPGRADED, script=Schedule(UPGRADED, direct).script)
    assert result.valid is True, result.line()


def level(run: ScriptedRun) -> int:
    assert run.world.maps.newest is not None
    return run.world.maps.newest.level


def until_proposed(run: ScriptedRun, last: SimMachine) -> Process:
    """Upgrade the last member, and return the leader at the instant at which the next level enters its log."""
    leader = run.leader
    run.faults.install(last, NEW)
    run.until("the leader proposes the level", lambda: leader.core.journal.level == NEW)
    assert level(run) == OLD
    return leader


def serve_beyond_their_leases(run: ScriptedRun, *machines: SimMachine) -> None:
    run.wait(2 * TIMING["lease_ttl_ms"])
    for machine in machines:
        process = run.process(machine.node_id)
        run.until(f"{machine.node_id} serves", lambda process=process: process.core.why_refused() is None)


@pytest.mark.parametrize("role", [VOTER, LEARNER, WITNESS])
def test_a_new_member_with_the_old_release_holds_the_level_back(role: str) -> None:
    def direct(run: ScriptedRun) -> None:
        last, _ = upgrade_all_but_a_follower(run)
        added = run.add_unstarted(role)
        added.release = OLD
        run.world.start(added)
        run.faults.install(last, NEW)
        run.wait(5 * WATCH_MS)
        assert level(run) == OLD
        run.faults.install(added, NEW)
        run.until("the level rises", lambda: level(run) == NEW)

    passes(direct)


def test_the_level_rises_when_the_last_old_member_is_removed() -> None:
    def direct(run: ScriptedRun) -> None:
        last, _ = upgrade_all_but_a_follower(run)
        run.change(lambda now: now.without_member(last.node_id))
        run.until("the level rises", lambda: level(run) == NEW)

    passes(direct)


def test_a_last_member_with_an_empty_disk_gets_its_seat_beside_the_rise() -> None:
    """The leader has two changes to make at the same moment, and only one may be uncommitted."""

    def direct(run: ScriptedRun) -> None:
        last, _ = upgrade_all_but_a_follower(run)
        run.world.kill(last)
        last.exchange_disk()
        last.release = NEW
        run.world.start(last)
        run.until("the level rises", lambda: level(run) == NEW)
        run.until("it has its seat", lambda: run.leader.core.raft.seats.get(last.node_id) == last.disk.store_id)

    passes(direct)


def test_the_others_go_on_when_a_member_is_rolled_back_just_before_the_rise() -> None:
    def direct(run: ScriptedRun) -> None:
        last, other = upgrade_all_but_a_follower(run)
        leader = until_proposed(run, last)
        run.faults.install(other, OLD)
        serve_beyond_their_leases(run, leader.machine, last)
        assert level(run) == NEW
        assert not run.process(other.node_id).has_lease
        upgrade(run, other)

    passes(direct)


def lose_the_rise(run: ScriptedRun, *, old_release_leads: bool) -> tuple[SimMachine, SimMachine, SimMachine]:
    """Cut the leader off as it proposes the level, and roll a member back. The partition ends after an election.

    Returns the former leader, the member with the old release, and the third one.
    """
    last, old = upgrade_all_but_a_follower(run)
    first = until_proposed(run, last)
    heal = run.cut(first)
    run.faults.install(last, NEW)  # Both restarts lose the proposal, which is in flight.
    run.faults.install(old, OLD)
    run.until("another node leads", lambda: run.world.leader() not in (None, first))
    run.wait(WATCH_MS)
    wanted = old if old_release_leads else last
    if run.leader.machine is not wanted:
        run.world.steer(run.leader, lambda: run.leader.node.transfer_leadership(wanted.node_id))
        run.until("the chosen node leads", lambda: run.world.leader() is wanted.process)
    heal()
    return first.machine, old, last


def test_a_leader_whose_rise_was_never_committed_serves_again() -> None:
    def direct(run: ScriptedRun) -> None:
        serve_beyond_their_leases(run, *lose_the_rise(run, old_release_leads=False))
        assert level(run) == OLD

    passes(direct)


def test_a_node_with_an_uncommitted_rise_waits_for_the_upgrade_of_an_old_leader() -> None:
    """That leader refuses the level in the node's log, and so it cannot overwrite the entry. The others serve."""

    def direct(run: ScriptedRun) -> None:
        first, old, last = lose_the_rise(run, old_release_leads=True)
        serve_beyond_their_leases(run, old, last)
        assert level(run) == OLD
        assert not run.process(first.node_id).has_lease
        run.faults.install(old, NEW)
        serve_beyond_their_leases(run, first, old, last)
        assert level(run) == NEW

    passes(direct)
