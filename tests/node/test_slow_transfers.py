"""Whole nodes in the simulator: a follower that needs a snapshot catches up, although the network is slow."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from jepsen_like.sim.callers.load import Known
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.run import run_plan
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan

pytestmark = pytest.mark.slow

SESSIONS = 1_000
MBIT = 125_000  # bytes per second
PLAN = replace(quiet_plan(), snapshot_every_entries=5, keep_entries=0)


def play(direct: Callable[[ScriptedRun], None]) -> None:
    result = run_plan(PLAN, script=Schedule(PLAN, direct).script)
    assert result.valid is True, result.line()


def return_behind(run: ScriptedRun, bytes_per_s: int) -> Process:
    """Start a follower that has missed all sessions, on a slow network, and return it."""
    run.until_ready()
    machine = run.others(run.leader)[0].machine
    run.world.kill(machine)
    run.create_at_once(run.leader, SESSIONS)
    created = run.leader.core.raft.last_applied
    run.until("the log is compacted", lambda: run.leader.core.journal.base_index >= created)
    run.world.network.bytes_per_s = bytes_per_s
    run.world.start(machine)
    run.until("the follower is open", lambda: run.process(machine.node_id).core is not None)
    return run.process(machine.node_id)


def test_one_snapshot_is_enough_although_the_leader_keeps_writing_newer_ones() -> None:
    def direct(run: ScriptedRun) -> None:
        follower = return_behind(run, MBIT // 3)
        storage = run.leader.node._runtime.persistence
        written = storage.snapshots_written
        for slot in range(SESSIONS + 1, SESSIONS + 80):
            run.load.do(run.leader, Known(slot), "create", Usual())
            run.wait(100)
            if not follower.core.raft.snapshots_installed:
                newer = storage.snapshots_written - written
        assert newer > 2, "the file that was being sent has been replaced"
        assert follower.core.why_refused() is None
        assert follower.core.raft.snapshots_installed == 1

    play(direct)


def test_a_transfer_to_the_only_other_voter_causes_no_election() -> None:
    def direct(run: ScriptedRun) -> None:
        follower = return_behind(run, MBIT)
        leader = run.leader
        term = leader.core.raft.term
        run.until("the follower has a leader", lambda: follower.core.raft.leader_id is not None)
        run.world.kill(run.others(leader, follower)[0].machine)
        run.until("the follower serves", lambda: follower.core.why_refused() is None, ms=5_000)
        assert (follower.core.raft.snapshots_installed, follower.core.raft.term) == (1, term)

    play(direct)
