"""Schedules for how a node applies entries and snapshots, keeps cluster time, and copes with its disk."""

import itertools
from dataclasses import replace

from jepsen_like.sim.callers.load import Known
from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.schedules.script import AsOperator, Schedule, ScriptedRun, Usual, quiet_plan

REVIVALS_MAX = 600  # attempts to revive an ended session


def failover_and_renewal_in_one_entry(run: ScriptedRun) -> None:
    """A single entry first takes a session from its owner, and then renews the owner's lease.

    The owner's last binding was committed, but its caller is still waiting, because the owner was isolated before it
    learned of the commit. When the owner returns, it first applies that binding, without a lease. It then applies the
    entry that takes the session and renews the lease.
    """
    run.until_ready()
    taker = run.leader
    owner = run.others(taker)[0]
    run.do(owner, "create")
    key = run.known.key

    run.ask(owner, "reattach")
    sessions = taker.core.replica.machine.sessions
    run.until("the binding is committed", lambda: sessions[key].state_version == 2)
    heal = run.cut(owner)
    lease = taker.core.replica.machine.nodes
    run.until(
        "the owner's lease has ended by cluster time",
        lambda: taker.core.cluster_clock.now_ms() > lease[owner.node_id].lease_until_ms,
    )
    run.do(taker, "get")
    heal()
    run.until("the owner learns of the leader", lambda: _hears_leader_at_tick(owner))
    waiting = taker.core.leader.forwarded
    run.until("the owner's renewal reaches the leader", lambda: any(owner.node_id in group for group in waiting))
    failover = run.ask(taker, "failover")
    run.until("the failover is decided", lambda: failover.outcome is not None)
    run.wait(1_000)


def _hears_leader_at_tick(process: Process) -> bool:
    """Whether the node knows of a leader. Forces a tick in the same step in which it learns of the leader.

    The node then requests its lease before applying anything. A later tick would find a session without a lease and
    fence it.
    """
    core = process.core
    if not core.raft.has_quorum:
        core._tick_due_ns = 0
    return bool(core.raft.has_quorum)


def old_entry_beyond_a_lowered_bound(run: ScriptedRun) -> None:
    """A follower is missing an entry that exceeds `limits.entry_bytes_max` as lowered in the last restart."""
    run.until_ready()
    leader = run.leader
    run.do(leader, "create")
    heal = run.cut(run.others(leader)[0])
    run.create_at_once(leader, 80)
    run.restart_all(replace(run.world.plan, entry_bytes=1_024).config())
    heal()
    run.until_ready()


def wrong_leader(run: ScriptedRun) -> None:
    """The leader's state is corrupt. The other nodes keep running, and the leader is replaced."""
    run.until_ready()
    owner = run.others(run.leader)[0]
    run.do(owner, "create")
    run.wait(1_000)  # until the session reaches all nodes
    run.faults._rot(Usual(), run.leader.machine)
    run.wait(5_000)
    run.do(owner, "get")


def voter_with_an_older_clock(run: ScriptedRun) -> None:
    """An operator terminates a session while its owner is isolated, and others revive it as early as possible.

    The leader at that time was paused when its predecessor's last entry arrived, so its cluster time lags by the length
    of the pause. It then restarts and wins with the vote of a node that was partitioned away and had received that
    entry immediately. This voter reports a later cluster time to the new leader.
    """
    run.until_ready()
    apart = run.others(run.leader)[0]
    former = run.leader
    for process in run.others(apart, former):
        process.life.paused_until = run.world.scheduler.now + 200 * MS
    run.create_at_once(apart, 80)  # Such a large entry goes to all nodes, but only the caller's node applies it.
    heal_apart = run.cut(apart)
    run.world.kill(former.machine)
    others = run.others(apart)
    run.until("the others have a leader", lambda: run.world.leader() in others and run.leader.core.raft.is_leader_ready)
    leader = run.leader
    owner, third = (process for process in others if process is not leader)
    run.do(owner, "create")
    lease = owner.core.lease
    run.until("the owner asks for a new lease", lambda: lease._busy)
    run.until("the owner has it", lambda: not lease._busy)
    ended = run.ask(leader, "terminate", rng=AsOperator())
    run.until("the session has ended", lambda: ended.outcome == "ok")
    heal = run.cut(owner)
    heal_apart()
    for process in (leader, third):
        run.world.kill(process.machine)
        run.world.start(process.machine)
    for _ in range(REVIVALS_MAX):
        revived = run.ask(apart, "revive")
        run.until("the revive is answered", lambda revived=revived: revived.outcome is not None)  # type: ignore[misc]
        if revived.outcome == "ok":
            break
        run.wait(10)
    heal()


def damaged_snapshot(run: ScriptedRun) -> None:
    """A bit flips in a stopped node's newest snapshot. An older snapshot and the log are still available."""
    run.until_ready()
    target = run.others(run.leader)[0].machine

    def snapshots() -> list[str]:
        return sorted(path for path in target.disk.names if path.endswith(".snap"))

    slots = itertools.count(1)
    while len(snapshots()) < 2:
        run.load.do(run.leader, Known(next(slots)), "create", Usual())
        run.wait(50)
    run.world.kill(target)
    target.disk.is_damaged = True
    target.disk.flip(snapshots()[-1])
    run.world.start(target)
    run.wait(5_000)


def entries_for_a_hanging_disk(run: ScriptedRun) -> None:
    """The leader's disk hangs, while its followers commit more than its backlog can hold."""
    run.until_ready()
    leader = run.leader
    worker = leader.runtime.persistence._worker
    room, worker.backlog_bytes_max = worker.backlog_bytes_max, 2_048
    leader.machine.disk.hang(run.world.scheduler.now + 1_000 * MS)
    for slot in range(1, 60):
        run.load.do(leader, Known(slot), "create", Usual())
        run.wait(5)
    run.wait(1_000)
    worker.backlog_bytes_max = room


def end_that_a_snapshot_hides(run: ScriptedRun) -> None:
    """A session is terminated while its owner is briefly isolated. The owner keeps its lease and gets a snapshot."""
    run.until_ready()
    leader = run.leader
    owner = run.others(leader)[0]
    run.do(owner, "create")
    heal = run.cut(owner)
    ended = run.ask(leader, "terminate", rng=AsOperator())
    run.until("the session has ended", lambda: ended.outcome == "ok")
    run.wait(500)
    run.world.network.break_connections(leader.node_id, owner.node_id)  # Otherwise the entries would only be late.
    heal()
    run.until("the owner installs a snapshot", lambda: owner.core.raft.snapshots_installed > 0)
    run.wait(1_000)


NODE_SCHEDULES: dict[str, Schedule] = {
    "damaged-snapshot-is-empty": Schedule(replace(quiet_plan(), snapshot_every_entries=15), damaged_snapshot),
    "entry-bound-where-stored": Schedule(quiet_plan(), old_entry_beyond_a_lowered_bound),
    "hanging-disk-unnoticed": Schedule(quiet_plan(), entries_for_a_hanging_disk),
    "owned-across-snapshot": Schedule(
        replace(quiet_plan(lease_ttl_ms=10_000), snapshot_every_entries=1, keep_entries=0), end_that_a_snapshot_hides
    ),
    "resume-ends-the-wait": Schedule(replace(quiet_plan(5), begins_again=1.0), voter_with_an_older_clock),
    "states-not-compared": Schedule(quiet_plan(), wrong_leader),
    "struck-off-after-answers": Schedule(
        quiet_plan(gather_ms=10, op_timeout_ms=10_000), failover_and_renewal_in_one_entry
    ),
}
