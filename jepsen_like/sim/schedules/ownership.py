"""Schedules for leases, the ownership machine, and the results that callers get."""

from dataclasses import replace

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.schedules.script import RETRY_MS, SESSIONS, AsOperator, Schedule, ScriptedRun, quiet_plan

DRIFT_PPM = 50_000
TTL_MS = 1_500
TIMEOUT_MS = 500  # of an operation


def _owner(run: ScriptedRun) -> Process:
    """Create the session on a follower, and return that node."""
    run.until_ready()
    owner = run.others(run.leader)[0]
    run.do(owner, "create")
    return owner


def _take_from_isolated(run: ScriptedRun, owner: Process) -> None:
    leader = run.leader
    heal = run.cut(owner)
    run.insist(leader, "failover")
    heal()


def _terminate(run: ScriptedRun) -> None:
    ended = run.ask(run.leader, "terminate", rng=AsOperator())
    run.until("the session has ended", lambda: ended.outcome == "ok")


def late_response_to_a_renewal(run: ScriptedRun) -> None:
    """An owner learns late that its lease was renewed, and is then isolated."""
    owner = _owner(run)
    lease = owner.core.lease
    run.until("the owner asks for a new lease", lambda: lease._busy)
    let_it_come = run.world.network.block([(run.leader.node_id, owner.node_id)])
    run.wait(150)
    let_it_come()
    run.until("the owner has it", lambda: not lease._busy)
    _take_from_isolated(run, owner)


def slow_owner_and_fast_leader(run: ScriptedRun) -> None:
    """The clocks of an isolated owner and of the leader drift as much as allowed, in opposite directions."""
    owner = _owner(run)
    run.world.set_drift(owner.machine, -run.world.plan.drift_ppm)
    run.world.set_drift(run.leader.machine, run.world.plan.drift_ppm)
    lease = owner.core.lease
    run.until("the owner asks for a new lease", lambda: lease._busy)
    run.until("the owner has it", lambda: not lease._busy)
    _take_from_isolated(run, owner)


def revival_beside_an_isolated_owner(run: ScriptedRun) -> None:
    """An operator terminates a session while its owner is isolated, and another node revives it."""
    heal = run.cut(_owner(run))
    _terminate(run)
    run.insist(run.leader, "revive")
    heal()


def id_that_is_used_again(run: ScriptedRun) -> None:
    """A session is created again after the cluster has forgotten its tombstone."""
    _owner(run)
    _terminate(run)
    sessions = run.leader.core.replica.machine.sessions
    run.until("the tombstone is forgotten", lambda: run.known.key not in sessions)
    run.do(run.leader, "create")


def failover_with_an_old_version(run: ScriptedRun) -> None:
    """A caller takes over from a lost owner, but has missed the last change of the session."""
    owner = _owner(run)
    stale, leader = run.known.session, run.leader
    run.do(owner, "reattach")
    heal = run.cut(owner)
    run.until("the owner is lost", lambda: owner.node_id in leader.core.replica.gone)
    run.known.session = stale
    run.ask(leader, "failover")
    run.wait(100)
    heal()


def _create_across_a_cut(run: ScriptedRun, caller: Process, blocked: tuple[Process, Process]) -> None:
    """Create the session, while messages in one direction are held until after the caller's timeout."""
    source, target = blocked
    heal = run.world.network.block([(source.node_id, target.node_id)])
    run.ask(caller, "create")
    run.wait(TIMEOUT_MS + 100)
    heal()
    run.wait(1_000)


def request_after_the_timeout(run: ScriptedRun) -> None:
    """An operation reaches the leader after its deadline."""
    run.until_ready()
    caller = run.others(run.leader)[0]
    _create_across_a_cut(run, caller, blocked=(caller, run.leader))


def result_after_the_timeout(run: ScriptedRun) -> None:
    """An operation commits in time, but its caller's node learns that too late."""
    run.until_ready()
    caller = run.others(run.leader)[0]
    _create_across_a_cut(run, caller, blocked=(run.leader, caller))


def refused_request_that_is_sent_again(run: ScriptedRun) -> None:
    """A node loses a connection before it learns of a refusal. It resends the operation, which could succeed now."""
    run.until_ready()
    leader = run.leader
    caller, third = run.others(leader)
    run.do(leader, "create")
    session = run.known.session
    assert session is not None
    heal = run.world.network.block([(leader.node_id, caller.node_id)])
    run.known.session = session._replace(state_version=session.state_version + 1)  # that of the coming tombstone
    run.ask(caller, "revive")
    run.known.session = session
    run.wait(RETRY_MS)
    run.do(leader, "terminate")
    run.world.kill(third.machine)
    run.wait(150)
    run.world.start(third.machine)
    heal()
    run.wait(1_000)


def result_inside_a_snapshot(run: ScriptedRun) -> None:
    """A caller's node has no room for the entry with its operation, and gets a snapshot instead."""
    run.until_ready()
    leader = run.leader
    caller = run.others(leader)[0]
    heal = run.world.network.block([(leader.node_id, caller.node_id)])
    asked = run.ask(caller, "create")
    run.until("the session exists", lambda: run.known.key in leader.core.replica.machine.sessions)
    worker = caller.runtime.persistence._worker
    room, worker.backlog_bytes_max = worker.backlog_bytes_max, 0
    heal()
    index = leader.core.raft.commit_index
    run.create_at_once(leader, 1)
    run.until("the entry is compacted", lambda: leader.core.journal.base_index >= index)
    run.wait(RETRY_MS)
    worker.backlog_bytes_max = room
    run.until("the snapshot is installed", lambda: caller.core.raft.snapshots_installed > 0)
    run.until("the caller has a result", lambda: asked.outcome is not None)


def renewal_that_commits_after_the_ttl(run: ScriptedRun) -> None:
    """Disks delay a renewal until after the session's TTL, so the leader also selects the session for a sweep."""
    owner = _owner(run)
    run.wait(TTL_MS - 200)
    for machine in run.world.machine_list:
        machine.disk.hang(run.world.scheduler.now + 1_300 * MS)
    run.do(owner, "renew")
    run.wait(100)
    run.do(owner, "get")


BRIEF = quiet_plan(lease_ttl_ms=1_200)
DRIFTING = replace(quiet_plan(lease_ttl_ms=1_200, max_clock_drift_ppm=DRIFT_PPM), drift_ppm=DRIFT_PPM * 99 // 100)
IMPATIENT = quiet_plan(op_timeout_ms=TIMEOUT_MS)
COMPACTING = replace(quiet_plan(), snapshot_every_entries=1, keep_entries=0)
EXPIRING = replace(quiet_plan(), sessions=SESSIONS | {"ttl_default_ms": TTL_MS})
AGAIN = replace(BRIEF, begins_again=1.0)
OWNERSHIP_SCHEDULES: dict[str, Schedule] = {
    "begins-while-owned": Schedule(AGAIN, revival_beside_an_isolated_owner),
    "deadline-not-checked": Schedule(IMPATIENT, request_after_the_timeout),
    "drift-ignored": Schedule(DRIFTING, slow_owner_and_fast_leader),
    "failover-without-version": Schedule(BRIEF, failover_with_an_old_version),
    "floor-not-raised": Schedule(replace(AGAIN, sessions=SESSIONS | {"tombstone_keep_ms": 1}), id_that_is_used_again),
    "late-commit-owned": Schedule(IMPATIENT, result_after_the_timeout),
    "late-renewal-unreported": Schedule(replace(EXPIRING, follows_recipe=True), renewal_that_commits_after_the_ttl),
    "lease-from-the-answer": Schedule(BRIEF, late_response_to_a_renewal),
    "op-id-not-remembered": Schedule(AGAIN, refused_request_that_is_sent_again),
    "snapshot-forgets-callers": Schedule(COMPACTING, result_inside_a_snapshot),
    "sweep-without-looking": Schedule(EXPIRING, renewal_that_commits_after_the_ttl),
    "unknown-told-as-no": Schedule(IMPATIENT, result_after_the_timeout),
}
