"""A cloned machine is refused and stops, and the simulator starts one only while all peers reach the original."""

from collections.abc import Callable
from random import Random

import pytest

from jepsen_like.sim.cluster.process import Process
from jepsen_like.sim.faults.clones import AGE_MAX_MS, CURRENT, DISKS, START_EVERY_MS
from jepsen_like.sim.plans.extras import CLONE
from jepsen_like.sim.run import Options, Result, Simulation, plan_of, run_plan, run_seed
from jepsen_like.sim.schedules.script import Schedule, ScriptedRun, quiet_plan
from raftstore.members import WITNESS

STOPPED = "clone stopped as a duplicate"
SWITCHED_OFF = "clone switched off"

Start = Callable[[Process, str], None]


def directed(direct: Callable[[ScriptedRun, Start], None]) -> Result:
    """Run three ready nodes, and give `direct` a function that clones one of them."""
    plan = quiet_plan()

    def script(simulation: Simulation) -> None:
        def begin(run: ScriptedRun) -> None:
            run.until_ready()
            direct(run, lambda original, disk: simulation.faults.clone(original.machine, disk, Random(0)))

        Schedule(plan, begin).script(simulation)

    result = run_plan(plan, script=script)
    assert result.valid is True, result.line()
    return result


@pytest.mark.parametrize("role", ["leader", "follower", "witness"])
def test_a_clone_stops_whatever_its_disk_holds(role: str) -> None:
    def direct(run: ScriptedRun, clone: Start) -> None:
        node_id = (run.leader if role == "leader" else run.others(run.leader)[0]).node_id
        if role == "witness":
            run.change(lambda now: now.with_member(now.member(node_id)._replace(role=WITNESS)))
            run.until("it is a witness", lambda: run.process(node_id).core.is_witness)
        for disk in DISKS:
            clone(run.process(node_id), disk)
        run.until("all have stopped", lambda: run.world.reached[STOPPED] == len(DISKS), 2 * AGE_MAX_MS)

    reached = directed(direct).stats["reached"]
    assert reached[f"clone of a {role}"] == len(DISKS)
    assert [reached[f"clone with {disk} disk"] for disk in DISKS] == [1, 1, 1]


def test_a_clone_waits_while_one_peer_cannot_reach_the_original() -> None:
    def direct(run: ScriptedRun, clone: Start) -> None:
        original, peer = run.others(run.leader)
        heal = run.world.network.block([(peer.node_id, original.node_id)])
        clone(original, CURRENT)
        run.wait(4 * START_EVERY_MS)
        assert not run.world.reached["clone of a follower"]
        heal()
        run.until("the clone has stopped", lambda: run.world.reached[STOPPED] == 1)

    directed(direct)


def test_a_clone_is_switched_off_if_the_original_dies_before_the_refusal() -> None:
    def direct(run: ScriptedRun, clone: Start) -> None:
        original = run.others(run.leader)[0]
        clone(original, CURRENT)
        run.world.kill(original.machine)
        run.wait(5_000)

    reached = directed(direct).stats["reached"]
    assert (reached[SWITCHED_OFF], reached.get(STOPPED)) == (1, None)


def test_only_seeds_that_ask_for_clones_have_them() -> None:
    for seed in range(50):
        assert CLONE not in plan_of(seed, Options()).fault_kinds
        assert CLONE in plan_of(seed, Options(extras=(CLONE,))).fault_kinds


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_seeds_with_clones_and_other_faults_pass(seed: int) -> None:
    result = run_seed(seed, Options(20, extras=(CLONE,)))
    assert result.valid is True, result.line()
    assert result.stats["reached"][STOPPED] > 0
