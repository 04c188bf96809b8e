"""Tests of simulated faults of operators, disks and copied processes. The cluster must keep its promises."""

import contextlib
from dataclasses import replace

import pytest

from jepsen_like.sim import ending
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.ending import WAYS
from jepsen_like.sim.machine.virtual_time import MS
from jepsen_like.sim.plans.plan import MAP_CHANGES, RARE_FAULTS, Moment, Plan, draw
from jepsen_like.sim.run import Simulation, run_plan
from jepsen_like.sim.schedules import Schedule, ScriptedRun, quiet_plan

pytestmark = pytest.mark.slow


def plan_with(seed: int, *kinds: str, every_ms: int = 5_000) -> Plan:
    """Return the plan of a seed with these faults, one after the other, instead of its own."""
    plan = draw(seed, time_limit_s=max(10, (len(kinds) + 1) * every_ms // 1_000))
    faults = tuple(Moment((i + 1) * every_ms, kind, seed * 100 + i) for i, kind in enumerate(kinds))
    return replace(plan, size=3, faults=faults)


@pytest.mark.parametrize("kind", (*RARE_FAULTS, *MAP_CHANGES))
def test_promises_hold(kind: str) -> None:
    """No check finds anything, and the cluster serves again afterwards."""
    result = run_plan(plan_with(2, kind, kind, kind))
    assert result.valid is True, result.line()
    assert result.stats["faults"] >= 1


@pytest.mark.parametrize("way", WAYS)
def test_the_others_serve_without_a_minority(monkeypatch: pytest.MonkeyPatch, way: str) -> None:
    """One of three nodes stays broken until the others have served without it."""
    monkeypatch.setattr(ending, "WAYS", (way,))
    world = World(replace(plan_with(2), leaves_broken=True))
    Simulation(world).run()
    assert world.violations == []
    broken = [event["value"] for event in world.history if (event["value"] or {}) and event["f"] == "fault"]
    assert [(fault["kind"], fault["detail"]) for fault in broken] == [("for ever", way)]
    assert len(world.finals()) == 3


def test_a_majority_that_cannot_serve_alone_is_noticed() -> None:
    """If the majority cannot serve alone, that is an error, even if the repaired cluster serves later."""
    world = World(replace(plan_with(2), leaves_broken=True))
    serving = world.serving
    world.serving = lambda: serving()[:1]  # type: ignore[method-assign]  # two of three do not answer
    Simulation(world).run()
    assert [kind for kind, _ in world.violations] == ["liveness"]


def test_an_event_that_never_ends_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The run fails and names the function, even if that catches the interruption."""
    monkeypatch.setattr("jepsen_like.sim.run.EVENT_MAX_S", 0.2)

    def endless() -> None:
        with contextlib.suppress(Exception):
            while True:
                pass

    world = World(plan_with(2))
    world.later(1_000 * MS, endless)
    Simulation(world).run()
    assert any(kind == "spins" and "endless" in detail for kind, detail in world.violations)


def test_a_node_stops_when_an_untouched_session_has_changed_in_memory() -> None:
    """It detects this itself, at its next snapshot."""
    small = {"raftstore.ownership.sessions.UNPACKED_KEPT": 0, "raftstore.ownership.sessions.PACK_MIN": 1}
    plan = replace(quiet_plan(), snapshot_every_entries=20, bounds=small)
    failures: list[str] = []

    def direct(run: ScriptedRun) -> None:
        run.until_ready()
        node = run.leader
        run.do(node, "create")
        sessions = node.core.replica.machine.sessions
        run.until("the session is packed", lambda: run.known.key in sessions._packed)
        body = sessions._packed[run.known.key]
        sessions._packed[run.known.key] = body[:-1] + bytes([body[-1] ^ 1])
        node.machine.disk.is_damaged = node.machine.disk.is_wrong = True
        run.until("the node stops", lambda: node.runtime.failed is not None)
        failures.extend(node.runtime.failed)

    result = run_plan(plan, script=Schedule(plan, direct).script)
    assert result.valid is True, result.line()
    assert failures[0] == "STATE_DIVERGENCE" and "changed in this node's memory" in failures[1]


def test_a_previous_process_reaches_neither_its_disk_nor_its_peers() -> None:
    """It runs alongside the next process with its own clock, and adds nothing to the log or the audit files."""
    world = World(plan_with(3))
    machine = world.machine_list[0]
    seen: list[bool] = []

    def leave() -> None:
        former = machine.leave_behind()
        assert former is not None
        jobs = former.runtime.persistence._worker
        world.later(3_000 * MS, lambda: seen.append(jobs.durable < jobs.submitted and not former.core.raft.has_quorum))
        now = former.loop.time()
        machine.lose_power(1.0)
        assert former.loop.time() == now
        world.start(machine)

    world.later(5_000 * MS, leave)
    Simulation(world).run()
    assert world.violations == []
    assert seen == [True]


def test_a_previous_process_does_not_hear_of_a_sync_that_it_left_unfinished() -> None:
    """The disk abandons that sync, so a power loss may still undo the write."""
    world = World(plan_with(3))
    machine = world.machine_list[0]
    newly_durable: list[int] = []

    def leave() -> None:
        former = machine.leave_behind()
        jobs = former.runtime.persistence._worker
        durable = jobs.durable
        assert durable < jobs.submitted
        world.later(3_000 * MS, lambda: newly_durable.append(jobs.durable - durable))
        world.start(machine)

    world.later(4_000 * MS, machine.disk.hang, 6_000 * MS)
    world.later(5_000 * MS, leave)
    Simulation(world).run()
    assert newly_durable == [0]
