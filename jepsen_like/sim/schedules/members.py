"""Schedules in which the cluster map changes at the worst possible moment.

Most of them isolate the leader at the instant a new map enters its log. They then send the same request to two groups
of nodes and compare what each group believes.
"""

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.plan import address_of
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, quiet_plan
from raftstore.members import LEARNER, VOTER, ClusterMap, Member, Setting
from raftstore.raft.pysyncobj_adapter import LEADER

FAST: dict[str, Setting] = {"timing.election_timeout_min_ms": 300, "timing.election_timeout_max_ms": 600}
SLOW_MS = 3_000
STALL_MS = 2_000  # shorter than the read lease with the slow timeout
SLOW: dict[str, Setting] = {"timing.election_timeout_min_ms": SLOW_MS, "timing.election_timeout_max_ms": SLOW_MS + 100}
SLOW_TIMING = {"election_timeout_min_ms": SLOW_MS, "election_timeout_max_ms": SLOW_MS + 100, "lease_ttl_ms": 12_000}
TINY: dict[str, Setting] = {
    "timing.election_timeout_min_ms": 50,
    "timing.election_timeout_max_ms": 100,
    "timing.heartbeat_interval_ms": 15,
}


def _both_create(run: ScriptedRun, one: Process, other: Process) -> None:
    """Create the same session on both sides of a partition. At most one may succeed at a time."""
    for process in (one, other):
        asked = run.ask(process, "create")
        run.wait(2_500)
        del asked


def seats_for_two_at_once(run: ScriptedRun) -> None:
    """Two new nodes have caught up. When they are about to get seats, only the leader can reach them.

    With both of them, the leader has three of five seats. The other two nodes are a majority of the original three.
    """
    run.until_ready()
    new = [run.add(LEARNER), run.add(LEARNER)]
    run.until_ready()
    leader = run.leader
    names = [machine.node_id for machine in new]

    def promoted(now: ClusterMap) -> ClusterMap:
        members = tuple(m._replace(role=VOTER) if m.node_id in names else m for m in now.members)
        return now._replace(version=now.version + 1, members=members)

    version = run.ask_for_map(leader, promoted)
    raft = leader.core.raft
    run.until("both may get a seat", lambda: raft.journal.map.version >= version <= _committed_version(leader))
    heal = run.cut(leader, *(run.process(name) for name in names))
    run.wait(2_000)
    other = next(process for process in run.others(leader) if process.node_id not in names)
    _both_create(run, leader, other)
    heal()


def _committed_version(process: Process) -> int:
    raft = process.core.raft
    return int(raft.journal.map.version) if raft.journal.map_index <= raft.commit_index else 0


def change_before_own_term(run: ScriptedRun) -> None:
    """A new leader removes a node before an entry of its own term is committed (the Raft bug fixed in 2015).

    The first leader of four nodes has given a fifth node its seat, and no other node knows about it. The next leader
    removes the first one, which takes two of three seats. The first leader returns and has three of five, together with
    the fifth node and the node that was not asked.
    """
    run.until_ready()
    run.add()
    run.until("the fourth has a seat", lambda: len(run.leader.core.raft.seats) == 4)
    run.until_ready()
    first = run.leader
    inside = run.others(first)
    fifth = run.add_unstarted()
    run.wait(300)
    run.world.start(fifth)
    run.until("the fifth gets its seat", lambda: len(first.core.raft.seats) == 5)
    apart = run.cut(first, run.process(fifth.node_id))
    run.until("the others have a leader", lambda: run.world.leader() in inside)
    second = run.leader
    third, fourth = (process for process in inside if process is not second)
    alone = run.cut(fourth)
    run.wait(150)
    run.ask_for_map(second, lambda now: now.without_member(first.node_id))
    run.wait(1_000)
    apart()
    alone()
    heal = run.cut(second, third)
    run.wait(3_000)
    _both_create(run, second, first)
    heal()


def _read_at_old_leader(run: ScriptedRun, old: Process) -> None:
    """Once the others have a new leader, create a session there and read it from the isolated old leader."""
    others = run.others(old)
    run.until("the others have a leader", lambda: run.world.leader() in others, 20_000)
    run.ask(run.leader, "create")
    run.wait(150)
    run.ask(old, "get")
    run.wait(10)


def raised_timeout_unheard(run: ScriptedRun) -> None:
    """The election timeout is raised, and only the leader knows about it when it is isolated."""
    run.until_ready()
    old = run.leader
    version = run.ask_for_map(old, lambda now: now.with_settings({**SLOW, "timing.lease_ttl_ms": 12_000}))
    run.until("the map is in the log", lambda: old.core.journal.map.version == version)
    heal = run.cut(old)
    _read_at_old_leader(run, old)
    heal()


def raised_timeout_just_heard(run: ScriptedRun) -> None:
    """The election timeout is raised, and the leader is relying on the longer one when it is isolated.

    One of the other nodes was isolated earlier, so its election timer expires soon.
    """
    run.until_ready()
    old = run.leader
    isolated = run.others(old)[0]
    version = run.ask_for_map(old, lambda now: now.with_settings({**SLOW, "timing.lease_ttl_ms": 12_000}))
    run.until("the map is in the log", lambda: old.core.journal.map.version == version)
    # With the new leases, nothing is written for a while, so the isolated node can still win an election.
    run.until("all have long leases", lambda: all(p.core.lease.remaining_ms() > 10_000 for p in run.others()))
    connect = run.cut(isolated)
    run.wait(SLOW_MS / 2)
    run.until("the leader has a read lease", old.core.may_read_now)
    heal = run.cut(old)
    connect()
    _read_at_old_leader(run, old)
    heal()


def lowered_timeout_after_a_stall(run: ScriptedRun) -> None:
    """The election timeout is lowered, and the leader's event loop stalls right afterwards.

    The others restart and promise only the shorter timeout. Other threads can still read from the old leader as long as
    it believes that its read lease is valid.
    """
    run.until_ready()
    old = run.leader
    run.until("the leader has a read lease", old.core.may_read_now)
    version = run.ask_for_map(old, lambda now: now.with_settings(FAST))
    others = run.others(old)
    run.until("all have the map", lambda: all(p.core.journal.map.version == version for p in others))
    run.wait(5)
    old.life.stalled_until = run.world.scheduler.now + STALL_MS * MS
    heal = run.cut(old)
    for process in others:
        run.world.kill(process.machine)
        run.world.start(process.machine)
    run.until("the others have a leader", lambda: run.leader is not old and run.leader.core.why_refused() is None)
    run.do(run.leader, "create")
    if old.core.may_read_now() and run.known.key not in old.core.replica.machine.sessions:
        run.world.violation("old_read", f"a thread on {old.node_id} may read that {run.known.key} does not exist")
    heal()


def shorter_timeout_in_a_tail(run: ScriptedRun) -> None:
    """A follower's log ends in a previous leader's map with a very short timeout, after the entries that match.

    The leader has not heard from any other node for a while. It then hears from this follower once, and is isolated.
    The follower answers a probe without entries, because its disk could not accept the entries of the first probe.
    """
    run.until_ready()
    former = run.leader
    others = run.others(former)
    apart = run.cut(former)
    version = run.ask_for_map(former, lambda now: now.with_settings(TINY))
    run.until("the map is in the log", lambda: former.core.journal.map.version == version)
    run.until("the others have a leader", lambda: run.world.leader() in others and run.leader.core.raft.is_leader_ready)
    old = run.leader
    heal = run.cut(old)
    run.wait(SLOW_MS - 400)
    third = next(process for process in others if process is not old)
    alone = run.cut(third)
    apart()
    heal()
    assert former.links is not None
    worker, room = former.runtime.persistence._worker, former.runtime.persistence._worker.backlog_bytes_max
    worker.backlog_bytes_max = 0
    former.links.greet_again()
    raft = old.core.raft
    run.until("it gets one response", lambda: raft.role != LEADER or raft._progress[former.node_id].match > 0)
    worker.backlog_bytes_max = room
    cut_off = run.cut(old)
    alone()
    former.links.greet_again()
    _read_at_old_leader(run, old)
    cut_off()


def voter_restarts(run: ScriptedRun) -> None:
    """A voter restarts right after confirming the leader. Another node has been isolated for a while and campaigns."""
    run.until_ready()
    old = run.leader
    voter, candidate = run.others(old)
    deaf = run.cut(candidate)
    run.wait(SLOW_MS - 150)
    heal = run.cut(old)
    run.world.kill(voter.machine)
    run.world.start(voter.machine)
    deaf()
    run.until("the voter is open", lambda: run.process(voter.node_id).core is not None)
    assert candidate.links is not None
    candidate.links.greet_again()
    _read_at_old_leader(run, old)
    heal()


def lease_of_a_later_map(run: ScriptedRun) -> None:
    """A node applies its lease renewal when its log already holds a map with longer leases."""
    run.until_ready()
    leader = run.leader
    owner = run.others(leader)[0]
    run.do(owner, "create")
    lease, raft = owner.core.lease, leader.core.raft
    run.until("a renewal is in the log", lambda: lease._busy and raft.journal.last_index > raft.commit_index)
    version = run.ask_for_map(leader, lambda now: now.with_settings({"timing.lease_ttl_ms": 12_000}))
    run.until("it has the map and its lease", lambda: not lease._busy and owner.core.journal.map.version == version)
    heal = run.cut(owner)
    taker = run.others(owner)[0]
    for _ in range(60):
        asked = run.ask(taker, "failover")
        run.until("the failover is answered", lambda asked=asked: asked.outcome is not None)  # type: ignore[misc]
        if asked.outcome == "ok":
            break
        run.wait(100)
    heal()


def removed_owner(run: ScriptedRun) -> None:
    """The owner of a session is isolated and removed. Its lease remains valid."""
    run.until_ready()
    leader = run.leader
    owner = run.others(leader)[0]
    run.do(owner, "create")
    heal = run.cut(owner)
    run.change(lambda now: now.without_member(owner.node_id))
    run.ask(leader, "failover")
    run.wait(500)
    heal()


def added_again_unheard(run: ScriptedRun) -> None:
    """A node is removed and re-added while it is isolated. It never learns that its process was forgotten."""
    run.until_ready()
    leader = run.leader
    node_id = run.others(leader)[0].node_id
    heal = run.cut(run.process(node_id))
    run.change(lambda now: now.without_member(node_id))
    run.until("the cluster has forgotten it", lambda: node_id not in leader.core.replica.machine.nodes)
    run.change(lambda now: now.with_member(Member(node_id, address_of(node_id))))
    heal()


MEMBER_SCHEDULES: dict[str, Schedule] = {
    "seats-given-before-the-last": Schedule(quiet_plan(), seats_for_two_at_once),
    "two-seats-at-once": Schedule(quiet_plan(), seats_for_two_at_once),
    "map-changed-before-own-term": Schedule(quiet_plan(), change_before_own_term),
    "read-lease-counts-older-maps": Schedule(quiet_plan(), raised_timeout_unheard),
    "read-lease-counts-older-terms": Schedule(quiet_plan(**SLOW_TIMING), shorter_timeout_in_a_tail),
    "read-lease-outlives-its-map": Schedule(quiet_plan(**SLOW_TIMING), lowered_timeout_after_a_stall),
    "promise-by-a-former-map": Schedule(quiet_plan(), raised_timeout_just_heard),
    "restarted-voter-promised-nothing": Schedule(quiet_plan(**SLOW_TIMING), voter_restarts),
    "forgotten-process-stays": Schedule(quiet_plan(), added_again_unheard),
    "removal-ends-the-lease": Schedule(quiet_plan(), removed_owner),
    "lease-by-other-terms": Schedule(quiet_plan(), lease_of_a_later_map),
}
