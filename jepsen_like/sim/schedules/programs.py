"""Schedules for what a program sees from its node: `attach` at the end of a session, and recovery from an outage."""

from dataclasses import replace

from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan

LEASE_MS = 1_500


def clients_that_wait_for_a_lost_owner(run: ScriptedRun) -> None:
    """Clients arrive at other nodes just after the owner has died. The policy ends the session while they wait."""
    run.until_ready()
    owner = run.others(run.leader)[0]
    run.do(owner, "create")
    run.world.kill(owner.machine)
    for process in run.others():
        request = {"binding": run.load.new_binding(Usual()), "nonce": 1, "timeout_ms": 3 * LEASE_MS, "create": True}
        run.arrivals.send(
            process, run.known.key, request | dict.fromkeys(("expected_epoch", "ttl_ms", "policy", "value")), Usual()
        )
    run.wait(3 * LEASE_MS)


def outage_of_an_owner(run: ScriptedRun) -> None:
    """A node that serves its resident is isolated for longer than its lease, and then returns."""
    run.until_ready()
    owner = run.others(run.leader)[0]
    run.until("it serves a client", lambda: bool(owner.gateway.carried))
    heal = run.cut(owner)
    run.wait(3 * LEASE_MS)
    heal()
    run.until_ready()
    run.wait(LEASE_MS)


# The network is slow, so that a call sees the owner's lease expire before the sweep is committed.
ENDS = replace(quiet_plan(lease_ttl_ms=LEASE_MS), policy="terminate", latency_us=40_000)
RECIPE = replace(quiet_plan(lease_ttl_ms=LEASE_MS), follows_recipe=True)
PROGRAM_SCHEDULES: dict[str, Schedule] = {
    "attach-undoes-the-end": Schedule(ENDS, clients_that_wait_for_a_lost_owner),
    "attach-outruns-the-policy": Schedule(ENDS, clients_that_wait_for_a_lost_owner),
    "not-named-after-an-outage": Schedule(RECIPE, outage_of_an_owner),
    "regained-although-taken": Schedule(replace(RECIPE, takeover="auto"), outage_of_an_owner),
}
