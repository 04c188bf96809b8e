"""Schedules in which something reaches the log between the loss of an owner and the sweep."""

from dataclasses import replace

from jepsen_like.sim.callers.load import Known
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan

LEASE_MS = 1_500
ASK_EVERY_MS = 20


def _outage(run: ScriptedRun) -> None:
    """All leases expire while there is no majority. Afterwards the renewals race with the sweep."""
    heals = [run.cut(process) for process in run.others()]
    run.wait(2 * LEASE_MS)
    for heal in heals:
        heal()
    run.until_ready()
    run.wait(LEASE_MS)


def owner_that_returns_before_the_sweep(run: ScriptedRun) -> None:
    """Each node owns a session when the outage starts, and tries to renew it afterwards."""
    run.until_ready()
    owners = {process: Known(len(run.world.history) + slot) for slot, process in enumerate(run.others())}
    for process, known in owners.items():
        run.load.do(process, known, "create", Usual())
    run.until("the sessions exist", lambda: all(known.session for known in owners.values()))
    _outage(run)
    for process, known in owners.items():
        run.load.do(process, known, "renew", Usual())
    run.wait(LEASE_MS)


def callers_at_the_end_of_a_lease(run: ScriptedRun) -> None:
    """The owner stops, which ends its lease. The leader repeatedly reads the session and requests a failover."""
    run.until_ready()
    leader = run.leader
    owner = run.others(leader)[0]
    run.do(owner, "create")
    run.world.stop_gracefully(owner.machine, drain=False)
    for _ in range(0, LEASE_MS, ASK_EVERY_MS):
        run.ask(leader, "get")
        run.ask(leader, "failover")
        run.wait(ASK_EVERY_MS)


TERMINATE = replace(quiet_plan(lease_ttl_ms=LEASE_MS), policy="terminate", latency_us=40_000)
LOSS_SCHEDULES: dict[str, Schedule] = {
    "loss-not-recorded": Schedule(TERMINATE, owner_that_returns_before_the_sweep),
    "failover-outruns-the-policy": Schedule(TERMINATE, callers_at_the_end_of_a_lease),
    "read-outruns-the-policy": Schedule(TERMINATE, callers_at_the_end_of_a_lease),
}
