"""A client roams while the protocol level rises, and the new level has not reached its owner."""

from dataclasses import replace

import pytest

from jepsen_like.sim.patching import edit
from jepsen_like.sim.plans.plan import HostSettings
from jepsen_like.sim.releases import OLD, PREVIOUS
from jepsen_like.sim.run import Options, run_plan
from jepsen_like.sim.schedules.hand_overs import LONG_LEASE_MS, Stage
from jepsen_like.sim.schedules.script import Schedule, quiet_plan
from raftstore.core.peer_exchange import PeerExchange

pytestmark = pytest.mark.plain

ELECTION_MS = 2_000  # For this long an owner that hears nothing still believes in its leader.
TIMING = {"election_timeout_min_ms": ELECTION_MS, "election_timeout_max_ms": 3_000, "lease_ttl_ms": LONG_LEASE_MS}
PLAN = replace(quiet_plan(5, **TIMING), host=HostSettings(), packets_per_s=0.1, has_values=True, starts_held=True)


def level_of(process):
    return process.core.replica.machine.level


def upgrade_all_but_one(run):
    """Return the machine that still holds the level."""
    run.until_ready()
    held = list(run.world.machine_list)
    while len(held) > 1:
        machine = run.leader.machine if run.leader.machine in held else held[0]
        held.remove(machine)
        run.faults.install(machine, OLD)
        run.until_ready()
    return held[0]


def roam_during_the_rise(run):
    held = upgrade_all_but_one(run)
    stage, heals = Stage(run), []
    assert held.process not in (stage.leader, stage.owner, stage.taker)
    to_owner = [(stage.leader.node_id, stage.owner.node_id)]
    run.world.on_rise = lambda _: heals.append(run.world.network.block(to_owner))
    run.faults.install(held, OLD)
    run.until("the level has risen", lambda: level_of(stage.taker) == OLD)
    stage.roam(stage.taker)
    [server] = stage.load.servers_at(stage.taker)
    run.until("the client has roamed", lambda: bool(server.live_handles()), ELECTION_MS)
    assert stage.owner.core.raft.journal.level == PREVIOUS
    for heal in heals:
        heal()


def found():
    return run_plan(PLAN, Options(), Schedule(PLAN, roam_during_the_rise).script).found


def test_a_client_roams_from_an_owner_that_has_not_heard_of_the_new_level():
    assert found() == ()


def test_the_roam_needs_a_response_at_the_level_of_its_request():
    with edit(PeerExchange._on_hand_over, ", level=RELEASE_LEVEL", "")():
        [(_, detail)] = found()
    assert detail.endswith("until the client has roamed")
