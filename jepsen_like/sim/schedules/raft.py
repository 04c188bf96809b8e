"""Schedules for the rules of Raft: who may vote, what is committed, and when a leader may answer reads."""

from jepsen_like.sim.cluster.process import Process, SimMachine
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.schedules.script import TIMING, Schedule, ScriptedRun, quiet_plan
from raftstore.raft.pysyncobj_adapter import CANDIDATE, LEADER

ROUND_TRIP_MS = 20  # ample for a message, a sync and the response
HANG_MS = 1_000  # longer than a schedule needs a disk to hang


def _until_logs_are_equal(run: ScriptedRun) -> None:
    run.until_ready()
    run.wait(ROUND_TRIP_MS)
    run.until("all logs are equal", lambda: len({process.core.journal.durable_index for process in run.others()}) == 1)


def _campaign(run: ScriptedRun, process: Process, *, transfer: bool = True) -> None:
    """Start an election. With `transfer`, voters take part even though they have just heard from a leader."""

    async def begin() -> None:
        process.core.raft._campaign(process.core.clock.now_ns(), transfer=transfer)
        process.core.ask_step()

    run.world.steer(process, begin)


def _elect(run: ScriptedRun, process: Process, *, transfer: bool = True) -> None:
    """Return at the instant this node wins an election, before any other node has its first entry."""
    raft, term = process.core.raft, process.core.raft.term
    _campaign(run, process, transfer=transfer)
    run.until(f"{process.node_id} leads", lambda: raft.role == LEADER and raft.term > term)


def _hang_disk(run: ScriptedRun, process: Process) -> None:
    process.machine.disk.hang(run.world.scheduler.now + HANG_MS * MS)


def _power_cycle(run: ScriptedRun, machine: SimMachine) -> Process:
    """Restart a machine without anything that it has not synced, and return its new process."""
    machine.lose_power(0.0)
    machine.disk.heal()
    run.world.start(machine)
    run.until(f"{machine.node_id} is open", lambda: run.process(machine.node_id).core is not None)
    return run.process(machine.node_id)


def _until_new_leader(run: ScriptedRun, *candidates: Process) -> None:
    run.until("there is a new leader", lambda: any(one.core.raft.is_leader_ready for one in candidates))


def _both_ways(one: Process, other: Process) -> list[tuple[str, str]]:
    return [(one.node_id, other.node_id), (other.node_id, one.node_id)]


def two_candidates_in_one_term(run: ScriptedRun) -> None:
    """Two nodes that cannot reach each other ask the third for its vote at the same time."""
    _until_logs_are_equal(run)
    one, other = run.others(run.leader)
    heal = run.world.network.block(_both_ways(one, other))
    _campaign(run, one)
    _campaign(run, other)
    run.wait(ROUND_TRIP_MS)
    heal()


def voter_restarts_between_two_candidates(run: ScriptedRun) -> None:
    """A voter loses power right after its vote. A second candidate then asks for its vote in the same term."""
    _until_logs_are_equal(run)
    voter = run.leader
    first, second = run.others(voter)
    connect_second = run.cut(second)
    _elect(run, first)
    heal = run.cut(first)
    _power_cycle(run, voter.machine)
    connect_second()
    run.world.network.break_connections(voter.node_id, second.node_id)
    run.wait(ROUND_TRIP_MS)
    run.until("the second candidate reaches the voter", lambda: second.core.raft.is_connected(voter.node_id))
    _campaign(run, second)
    run.wait(ROUND_TRIP_MS)
    heal()


def vote_that_comes_a_term_late(run: ScriptedRun) -> None:
    """A vote reaches its candidate only in the next term, which the voter itself has won by then."""

    def campaign(process: Process) -> None:
        _campaign(run, process)
        run.wait(ROUND_TRIP_MS)

    _until_logs_are_equal(run)
    voter = run.leader
    candidate, third = run.others(voter)
    let_votes_come = run.world.network.block([(voter.node_id, candidate.node_id), (third.node_id, candidate.node_id)])
    campaign(candidate)
    heal = run.cut(candidate)
    campaign(candidate)
    campaign(voter)
    run.until("the voter leads", lambda: voter.core.raft.is_leader_ready)
    let_votes_come()
    heal()
    run.until_ready()


def read_at_a_leader_that_has_handed_over(run: ScriptedRun) -> None:
    """A leader is isolated as soon as its successor campaigns, so it does not learn that it was replaced."""
    _until_logs_are_equal(run)
    old = run.leader
    successor = run.others(old)[0]
    run.world.steer(old, lambda: old.node.transfer_leadership(successor.node_id))
    run.until("the successor campaigns", lambda: successor.core.raft.role == CANDIDATE)
    heal = run.cut(old)
    _until_new_leader(run, successor)
    run.do(successor, "create")
    run.wait(TIMING["heartbeat_interval_ms"])
    run.ask(old, "get")
    run.wait(ROUND_TRIP_MS)
    heal()


def election_as_soon_as_the_promises_end(run: ScriptedRun) -> None:
    """A leader's event loop stalls with a fresh read lease. Other threads can read there while that lease lasts."""
    _until_logs_are_equal(run)
    old = run.leader
    successor, raft = run.others(old)[0], old.core.raft
    previous_ns = raft.read_lease_until_ns
    run.until("the read lease is renewed", lambda: raft.read_lease_until_ns > previous_ns)
    old.life.stalled_until = run.world.scheduler.now + TIMING["election_timeout_max_ms"] * MS
    heal = run.cut(old)
    run.wait(TIMING["election_timeout_min_ms"] + 1)
    _campaign(run, successor, transfer=False)
    run.insist(successor, "create")
    if old.core.may_read_now() and run.known.key not in old.core.replica.machine.sessions:
        run.world.violation("old_read", f"a thread on {old.node_id} may read that {run.known.key} does not exist")
    heal()


def _entry_on_one_disk(run: ScriptedRun, *, slow: Process, keeper: Process) -> None:
    """Two nodes get an entry, but `slow` loses power before its sync. It then elects a leader with the third.

    `keeper` loses power too, with nothing on its disk but the entry. If it remembered the commit, it would stop itself
    when the entry is overwritten, and the run would end before the check for lost writes.
    """
    [third] = run.others(slow, keeper)
    connect_third = run.cut(third)
    _hang_disk(run, slow)
    last_index = keeper.core.journal.last_index
    run.ask(run.leader, "create")
    run.until("one disk has the entry", lambda: keeper.core.journal.durable_index > last_index)
    _hang_disk(run, keeper)
    run.wait(TIMING["heartbeat_interval_ms"] + ROUND_TRIP_MS)
    heal = run.cut(keeper)
    _power_cycle(run, keeper.machine)
    restarted = _power_cycle(run, slow.machine)
    run.world.network.break_connections(slow.node_id, third.node_id)
    connect_third()
    _until_new_leader(run, restarted, third)
    heal()


def leader_loses_an_unsynced_entry(run: ScriptedRun) -> None:
    """Only one follower has an entry on its disk."""
    _until_logs_are_equal(run)
    _entry_on_one_disk(run, slow=run.leader, keeper=run.others(run.leader)[0])


def follower_loses_an_unsynced_entry(run: ScriptedRun) -> None:
    """Only the leader has an entry on its disk."""
    _until_logs_are_equal(run)
    _entry_on_one_disk(run, slow=run.others(run.leader)[0], keeper=run.leader)


def figure_8(run: ScriptedRun) -> None:
    """Figure 8 of the Raft paper: a majority has an entry of an earlier term, and it is still overwritten.

    The first leader appends the entry alone, and the second leader is isolated right after its election. The first is
    reelected and replicates the entry, but loses power before the entry of its new term reaches its own disk.
    """
    _until_logs_are_equal(run)
    first = run.leader
    second, third = run.others(first)
    connect_first = run.cut(first)
    run.ask(first, "create")
    run.wait(ROUND_TRIP_MS)
    _elect(run, second)
    connect_second = run.cut(second)
    connect_first()
    run.until("the first leader is deposed", lambda: first.core.raft.term == second.core.raft.term)
    _campaign(run, first)
    run.until("the third node votes", lambda: third.core.journal.voted_for == first.node_id)
    _hang_disk(run, first)
    run.wait(2 * ROUND_TRIP_MS)
    heal = run.cut(third)
    _power_cycle(run, first.machine)
    connect_second()
    _until_new_leader(run, second)
    heal()


def restart_with_an_uncommitted_entry(run: ScriptedRun) -> None:
    """An isolated leader appends an entry and restarts. The next leader overwrites that entry."""
    _until_logs_are_equal(run)
    old = run.leader
    others = run.others(old)
    heal = run.cut(old)
    run.ask(old, "create")
    run.wait(ROUND_TRIP_MS)
    _power_cycle(run, old.machine)
    _until_new_leader(run, *others)
    heal()


def heartbeat_before_the_entries(run: ScriptedRun) -> None:
    """A deposed leader has an uncommitted entry. It gets heartbeats while its disk backlog has no room for entries."""
    _until_logs_are_equal(run)
    old = run.leader
    successor = run.others(old)[0]
    heal = run.cut(old)
    run.ask(old, "create")
    run.wait(ROUND_TRIP_MS)
    _elect(run, successor)
    worker = old.runtime.persistence._worker
    room, worker.backlog_bytes_max = worker.backlog_bytes_max, 0
    heal()
    run.wait(2 * TIMING["heartbeat_interval_ms"])
    worker.backlog_bytes_max = room


def acknowledgement_that_comes_two_terms_late(run: ScriptedRun) -> None:
    """A follower acknowledges an entry that is then overwritten. Its leader is reelected before it gets the message."""
    _until_logs_are_equal(run)
    old = run.leader
    follower, successor, *_ = run.others(old)
    connect_both = run.cut(old, follower)
    let_it_come = run.world.network.block([(follower.node_id, old.node_id)])
    last_index = follower.core.journal.last_index
    run.ask(old, "create")
    run.until("the follower has the entry", lambda: follower.core.journal.durable_index > last_index)
    heal = run.world.network.block([(other.node_id, follower.node_id) for other in run.others(follower)])
    _elect(run, successor)
    run.wait(ROUND_TRIP_MS)
    connect_both()
    run.until("the entry is overwritten", lambda: old.core.journal.last_term == successor.core.raft.term)
    run.wait(2 * ROUND_TRIP_MS)  # The old leader sends its operation again.
    run.until("it has caught up", lambda: old.core.journal.last_index == successor.core.journal.last_index)
    _elect(run, old)
    let_it_come()
    run.wait(500)
    heal()


def entries_that_arrive_again(run: ScriptedRun) -> None:
    """A follower gets an uncommitted entry again after it has acknowledged the next, as over a replaced connection."""
    _until_logs_are_equal(run)
    leader, network = run.leader, run.world.network
    follower, third = run.others(leader)
    heal = run.cut(third)
    _hang_disk(run, leader)
    let_it_come = network.block([(leader.node_id, follower.node_id)])
    run.ask(leader, "create")
    run.wait(ROUND_TRIP_MS)
    ends = (end for connection in network.connections for end in (connection.dialer, connection.acceptor) if end)
    [sender] = (end for end in ends if end.waiting and end.peer_id == follower.node_id)
    batches, receiver = list(sender.waiting), sender.other
    assert receiver is not None
    let_it_come()
    run.ask(leader, "create")
    run.wait(3 * ROUND_TRIP_MS)
    for batch in batches:
        receiver.schedule(run.world.scheduler.now, receiver.links.deliver, receiver, batch)
    run.wait(300)
    heal()


def call_at_an_isolated_leader(run: ScriptedRun) -> None:
    """A leader has heard from no other node for several election timeouts, so it must refuse its callers."""
    run.until_ready()
    old = run.leader
    heal = run.cut(old)
    run.wait(3 * TIMING["election_timeout_max_ms"])
    asked = run.ask(old, "create")
    run.until("the caller has a result", lambda: asked.outcome is not None)
    heal()


RAFT_SCHEDULES: dict[str, Schedule] = {
    "acknowledge-before-sync": Schedule(quiet_plan(), follower_loses_an_unsynced_entry),
    "acknowledgement-of-any-term": Schedule(quiet_plan(5), acknowledgement_that_comes_two_terms_late),
    "append-cuts-what-matches": Schedule(quiet_plan(), entries_that_arrive_again),
    "commit-index-kept-over-restart": Schedule(quiet_plan(), restart_with_an_uncommitted_entry),
    "commit-without-matching": Schedule(quiet_plan(), heartbeat_before_the_entries),
    "former-terms-committed-by-count": Schedule(quiet_plan(), figure_8),
    "leader-counts-itself-before-sync": Schedule(quiet_plan(), leader_loses_an_unsynced_entry),
    "leader-without-quorum-stays": Schedule(quiet_plan(), call_at_an_isolated_leader),
    "read-lease-over-transfer": Schedule(quiet_plan(), read_at_a_leader_that_has_handed_over),
    "read-lease-too-long": Schedule(quiet_plan(), election_as_soon_as_the_promises_end),
    "read-without-quorum": Schedule(quiet_plan(), read_at_a_leader_that_has_handed_over),
    "vote-given-twice": Schedule(quiet_plan(), two_candidates_in_one_term),
    "vote-not-persisted": Schedule(quiet_plan(), voter_restarts_between_two_candidates),
    "vote-of-any-term-counts": Schedule(quiet_plan(), vote_that_comes_a_term_late),
}
