"""Scripted schedules for the defects of the short lease.

In most of them a follower holds a session, links fail in a certain order, and the leader takes the session as soon as
the cluster allows it.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from raftstore.core.proposals import Request, Ticket
from raftstore.members import LEARNER, SHORT_LEASE
from raftstore.protocol import ops

SHORT_MS = 500
LOGGED_MS = 6_000
DRIFT_PPM = 200_000
FAILOVERS_MAX = 400
FAILOVER_AGAIN_MS = 20
WITHDRAWN_MS = SHORT_MS + 120  # a voter that gets no lease heartbeats has withdrawn after this long


class Cast(NamedTuple):
    """The three nodes of a schedule."""

    leader: Process
    holder: Process
    voter: Process


def _begin(run: ScriptedRun) -> Cast:
    """Give a follower the session. Return just after a renewal, so that its logged lease lasts for a while."""
    run.until_ready()
    cast = Cast(run.leader, *run.others(run.leader))
    run.do(cast.holder, "create")
    _await_renewal(run, cast.holder)
    return cast


def _await_renewal(run: ScriptedRun, holder: Process) -> None:
    previous = holder.core.lease.logged
    run.until("the lease is renewed", lambda: holder.core.lease.logged != previous)
    run.wait(120)  # until all nodes have applied the renewal


def _cut_link(run: ScriptedRun, one: Process, other: Process) -> Callable[[], None]:
    heal = run.world.network.block([(one.node_id, other.node_id), (other.node_id, one.node_id)])
    run.world.note_reach()
    return heal


def _take_over(run: ScriptedRun, taker: Process) -> None:
    for _ in range(FAILOVERS_MAX):
        asked = run.ask(taker, "failover")
        run.until("the failover is answered", lambda asked=asked: asked.outcome is not None)  # type: ignore[misc]
        if asked.outcome == "ok":
            return
        run.wait(FAILOVER_AGAIN_MS)
    run.until("the session is taken over", lambda: False, 0)


def holder_with_a_slow_clock(run: ScriptedRun) -> None:
    """The holder is isolated. Its clock is as slow as allowed, and the voters' clocks are as fast as allowed."""
    leader, holder, _ = _begin(run)
    for machine in run.world.machine_list:
        run.world.set_drift(machine, (-1 if machine is holder.machine else 1) * run.world.plan.drift_ppm)
    run.wait(SHORT_MS)
    run.cut(holder)
    _take_over(run, leader)


def promises_that_come_late(run: ScriptedRun) -> None:
    """Messages to the holder are slow. Its own messages are then blocked while the last promises are in flight."""
    leader, holder, voter = _begin(run)
    run.world.network.slow_links[voter.node_id, holder.node_id] = 200 * MS
    run.wait(SHORT_MS)
    _cut_link(run, holder, leader)
    run.world.network.block([(holder.node_id, voter.node_id)])
    _take_over(run, leader)


def holder_that_hears_one_voter(run: ScriptedRun) -> None:
    """The holder loses only its link to the leader, so it keeps a majority until its logged lease expires."""
    leader, holder, _ = _begin(run)
    run.wait(WITHDRAWN_MS)
    _cut_link(run, holder, leader)
    _take_over(run, leader)


def learner_that_hears_one_voter(run: ScriptedRun) -> None:
    """A holder without a seat reaches one of three voters."""
    run.until_ready()
    leader, third = run.leader, run.others(run.leader)[0]
    holder = run.process(run.add(LEARNER).node_id)
    run.until_ready()
    run.do(holder, "create")
    _cut_link(run, holder, leader)
    _cut_link(run, holder, third)
    _take_over(run, leader)


def _voters_withdraw_in_turn(run: ScriptedRun, cast: Cast, between: Callable[[], None]) -> None:
    """One voter withdraws, then reconnects to the holder before the leader loses its link. The lease has no gap."""
    leader, holder, voter = cast
    heal = _cut_link(run, holder, voter)
    run.wait(WITHDRAWN_MS)
    heal()
    between()
    for other in (leader, holder):
        run.until("all are connected", partial(run.process(voter.node_id).core.raft.is_connected, other.node_id))
    run.wait(SHORT_MS // 4)
    _cut_link(run, holder, leader)
    _take_over(run, leader)


def voter_that_comes_back(run: ScriptedRun) -> None:
    """A voter again receives heartbeats for a lease from which it has withdrawn."""
    _voters_withdraw_in_turn(run, _begin(run), lambda: None)


def voter_that_withdraws_and_restarts(run: ScriptedRun) -> None:
    """A voter's next process receives heartbeats for a lease from which the previous one withdrew."""
    cast = _begin(run)
    _voters_withdraw_in_turn(run, cast, lambda: _restart(run, cast.voter))


def voter_that_loses_the_lease_from_its_log(run: ScriptedRun) -> None:
    """A voter's disk hangs, so it has the newest lease only in memory. Then it loses power."""
    cast = _begin(run)
    machine = cast.voter.machine
    machine.disk.hang(run.world.scheduler.now + LOGGED_MS * MS)
    _await_renewal(run, cast.holder)

    def lose_power() -> None:
        run.world.kill(machine)  # This way its peers notice, and it is back before the next renewal.
        machine.disk.lose_power(run.world.scheduler.now, 0.0)
        machine.disk.heal()
        _restart(run, cast.voter)

    _voters_withdraw_in_turn(run, cast, lose_power)


def _restart(run: ScriptedRun, process: Process) -> None:
    run.world.kill(process.machine)
    run.world.start(process.machine)
    run.wait(20)


def voter_that_promises_and_restarts(run: ScriptedRun) -> None:
    """The holder depends on the promises of one voter, which restarts and no longer reaches the holder."""
    leader, holder, voter = _begin(run)
    _cut_link(run, holder, leader)
    run.wait(WITHDRAWN_MS)
    last_ns = holder.core.owned.lease_until_ns
    run.until("the voter promises once more", lambda: holder.core.owned.lease_until_ns > last_ns)
    _cut_link(run, holder, voter)
    _restart(run, voter)
    _take_over(run, leader)


def early_end_that_comes_late(run: ScriptedRun) -> None:
    """The operation that ends a lease reaches the log only after the holder has renewed that lease."""
    leader, holder, _ = _begin(run)
    lease_index = leader.core.replica.machine.nodes[holder.node_id].lease_index
    _await_renewal(run, holder)
    run.cut(holder)

    async def propose() -> None:
        leader.core.submit(Ticket(Request(ops.end_lease, (holder.node_id, lease_index))))

    run.world.steer(leader, propose)
    _take_over(run, leader)


def short_lease_that_is_switched_on(run: ScriptedRun) -> None:
    """The holder is isolated while it still has a full lease from before the short lease was enabled."""
    leader, holder, _ = _begin(run)
    run.change(lambda now: now.with_settings({SHORT_LEASE: SHORT_MS}))
    _await_renewal(run, holder)
    run.cut(holder)
    _take_over(run, leader)


def disks_that_stall(run: ScriptedRun) -> None:
    """All disks stall for three seconds."""
    leader, _, _ = _begin(run)
    run.faults._stalled_disks(Usual(), leader.machine)
    run.wait(LOGGED_MS)


SHORT = quiet_plan(lease_ttl_ms=LOGGED_MS, short_lease_ms=SHORT_MS, heartbeat_interval_ms=50)
DRIFTING = Schedule(
    replace(SHORT, timing=SHORT.timing | {"max_clock_drift_ppm": DRIFT_PPM}, drift_ppm=DRIFT_PPM * 99 // 100),
    holder_with_a_slow_clock,
)
SHORT_LEASE_SCHEDULES: dict[str, Schedule] = {
    "early-end-after-a-new-map": Schedule(quiet_plan(lease_ttl_ms=LOGGED_MS), short_lease_that_is_switched_on),
    "one-withdrawal-is-enough": Schedule(SHORT, holder_that_hears_one_voter),
    "own-promise-is-enough": DRIFTING,
    "promise-after-a-withdrawal": Schedule(SHORT, voter_that_comes_back),
    "promise-not-lengthened": DRIFTING,
    "promise-waits-for-the-disk": Schedule(SHORT, disks_that_stall),
    "promise-without-a-seat": Schedule(SHORT, learner_that_hears_one_voter),
    "renewed-lease-ended-early": Schedule(SHORT, early_end_that_comes_late),
    "restart-forgets-promises": Schedule(SHORT, voter_that_promises_and_restarts),
    "restart-forgets-withdrawals": Schedule(SHORT, voter_that_withdraws_and_restarts),
    "short-lease-from-the-answer": Schedule(SHORT, promises_that_come_late),
    "short-lease-not-shortened": DRIFTING,
    "withdrawal-before-the-disk": Schedule(SHORT, voter_that_loses_the_lease_from_its_log),
    "withdrawal-during-a-promise": DRIFTING,
    "withdrawal-from-own-lease": Schedule(SHORT, holder_that_hears_one_voter),
}
