"""Schedules in which a release is still open when the faults end."""

from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, Usual, quiet_plan
from raftstore.core.hand_over_messages import OFFER_MS
from raftstore.node.serving.departures import Act

LEASE_MS = 9_000  # The owner keeps its lease while it is cut off.


def owner_is_cut_off_with_its_offer(run: ScriptedRun) -> None:
    """The node that has asked for the session dies. The offer times out while its owner cannot commit."""
    run.until_ready()
    owner, taker = run.others(run.leader)
    run.do(owner, "create")
    request = {"binding": run.load.new_binding(Usual()), "nonce": 1, "timeout_ms": OFFER_MS, "create": False}
    defaults = dict.fromkeys(("expected_epoch", "ttl_ms", "policy", "value"))
    run.arrivals.send(taker, run.known.key, request | defaults, Usual())
    run.until("the session is offered", lambda: not owner.runtime.departures.allows(run.known.key, Act.WRITE))
    run.world.kill(taker.machine)
    heal = run.cut(owner)
    run.wait(OFFER_MS + 500)
    heal()


_CUT_OFF = Schedule(quiet_plan(lease_ttl_ms=LEASE_MS), owner_is_cut_off_with_its_offer)
OPEN_RELEASE_SCHEDULES: dict[str, Schedule] = {"keep-tried-once": _CUT_OFF, "kept-session-stays-given-up": _CUT_OFF}
