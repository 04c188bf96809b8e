"""Complete nodes, on virtual time, whose disks hang or run short of space."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.plans import plan as plans
from jepsen_like.sim.run import Simulation
from raftstore.errors import StorageError
from raftstore.local import LocalNode
from raftstore.node.disk.persistence import POLLS_PER_S, STALLED_AFTER_S, DiskWatch
from raftstore.storage.writer import BACKLOG_BYTES_MAX, BaseStorageWorker
from raftstore.system.descriptors import RESERVE
from tests.node.one_node import config_in

pytestmark = pytest.mark.real_clock

S = 1_000_000_000
HANGS_AT_S = 10
HANGS_FOR_S = 25
SMALL_BACKLOG = 16_384


def busy_world(monkeypatch: pytest.MonkeyPatch, seconds: int, **storage_options: int) -> World:
    """Three nodes under a steady load, without any faults except those of the test."""
    monkeypatch.setattr(plans, "OPS", 15 * seconds)
    plan = replace(
        plans.draw(3, time_limit_s=seconds),
        size=3,
        faults=(),
        policy="deny",
        superseded_deliver=False,
        snapshot_every_entries=100_000,
        op_weights={"create": 1.0, "reattach": 3.0, "renew": 3.0, "get": 1.0},
    )
    if storage_options:
        monkeypatch.setattr(plans.Plan, "config", with_storage(plans.Plan.config, storage_options))
    return World(plan)


def with_storage(config_of: Callable[[plans.Plan], Any], options: dict[str, int]) -> Callable[[plans.Plan], Any]:
    def config(plan: plans.Plan) -> Any:
        made = config_of(plan)
        return replace(made, storage=replace(made.storage, **options))

    return config


def events_of(world: World, node_id: str) -> list[str]:
    """The disk events that this node reported to its operator."""
    process = world.machines[node_id].process
    assert process is not None and process.runtime is not None
    return [event["kind"] for event in process.runtime.event_log.newest() if event["kind"].startswith("DISK_")]


@pytest.mark.plain
@pytest.mark.parametrize("backlog_bytes_max", [SMALL_BACKLOG, BACKLOG_BYTES_MAX], ids=["backlog is full first", "time"])
def test_a_leader_whose_disk_hangs_hands_over_and_comes_back(
    monkeypatch: pytest.MonkeyPatch, backlog_bytes_max: int
) -> None:
    """Another node leads and commits meanwhile. The old leader keeps a bounded backlog and catches up later."""
    world = busy_world(monkeypatch, HANGS_AT_S + HANGS_FOR_S + 15)
    seen: dict[str, Any] = {"backlog": []}

    def hang() -> None:
        leader = world.leader()
        assert leader is not None
        seen["hung"], seen["worker"] = leader.node_id, leader.runtime.persistence._worker
        seen["worker"].backlog_bytes_max = backlog_bytes_max
        leader.machine.disk.sync_min_ns = leader.machine.disk.sync_max_ns = HANGS_FOR_S * S

    def look() -> None:
        leader = world.leader()
        assert leader is not None
        seen["leader"], seen["commit"] = leader.node_id, leader.core.raft.commit_index
        seen["backlog"].append(seen["worker"].backlog_bytes)

    def answer() -> None:
        seen["committed"] = -seen["commit"]
        look()
        seen["committed"] += seen["commit"]
        seen["events"] = events_of(world, seen["hung"])
        world.machines[seen["hung"]].disk.at_usual_speed()
        seen["worker"].backlog_bytes_max = BACKLOG_BYTES_MAX

    world.later(HANGS_AT_S * S, hang)
    world.later((HANGS_AT_S + 8) * S, look)
    world.later((HANGS_AT_S + HANGS_FOR_S - 1) * S, answer)
    world.later((HANGS_AT_S + HANGS_FOR_S + 12) * S, lambda: seen.update(after=events_of(world, seen["hung"])))
    Simulation(world).run()
    assert world.violations == []  # A node that stops permanently would be a violation.
    assert seen["leader"] != seen["hung"]
    assert seen["committed"] > 100
    assert max(seen["backlog"]) < backlog_bytes_max + 4 * world.config.limits.entry_bytes_max
    assert seen["events"] == ["DISK_STALLED"]
    assert len(world.finals()) == 3  # In the end all three nodes were ready and equal, without a restart.
    assert "DISK_STALLED_OVER" in seen["after"]


@pytest.mark.plain
@pytest.mark.parametrize("fine", [0, 1])
def test_leadership_does_not_rotate_when_disks_are_short_of_space(monkeypatch: pytest.MonkeyPatch, fine: int) -> None:
    """The only node with enough space becomes the leader. If no node has enough, the leader stays."""
    world = busy_world(monkeypatch, 30, disk_free_min_bytes=1 << 30)
    terms: list[int] = []
    leaders: list[str] = []

    def fill() -> None:
        leader = world.leader()
        assert leader is not None
        others = [machine for machine in world.machine_list if machine is not leader.machine]
        for machine in [leader.machine, *others[: len(others) - fine]]:
            machine.disk.capacity_bytes = machine.disk.used_bytes() + (1 << 29)
        leaders.append(leader.node_id if fine == 0 else others[-1].node_id)

    def look() -> None:
        leader = world.leader()
        assert leader is not None
        leaders.append(leader.node_id)
        terms.append(leader.core.raft.term)

    world.later(8 * S, fill)
    for second in range(12, 30):
        world.later(second * S, look)
    Simulation(world).run()
    assert world.violations == []
    assert len(set(leaders)) == len(set(terms)) == 1


def test_the_operator_learns_that_descriptors_are_short_and_the_disk_is_not_at_fault(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node reports once when the shortage begins, with the limit to raise, and once when it is over."""
    worker: Any = SimpleNamespace(
        submitted=2, durable=1, backlog_bytes=64, backlog_bytes_max=1_000, is_full=False, failure=None
    )
    said: list[tuple[str, str]] = []
    watch = DiskWatch(worker, "/data", 0, lambda kind, detail: said.append((kind, detail)))
    RESERVE.fill()
    monkeypatch.setattr(RESERVE, "_spares", [])
    for _ in range(3 * STALLED_AFTER_S * POLLS_PER_S):
        watch.poll()
    ((kind, detail),) = said
    assert kind == "DISK_STALLED" and "/data" in detail and "ulimit -n" in detail and "LimitNOFILE" in detail
    assert "ulimit -n" in str(watch.why_refused()) and not watch.health()[0]
    worker.durable = 2
    watch.poll()
    assert [kind for kind, _ in said] == ["DISK_STALLED", "DISK_STALLED_OVER"]
    assert watch.why_refused() is None and watch.health()[0]


async def test_a_failed_snapshot_is_not_retried_immediately(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a node whose disk is too small would write its whole state twice a second."""
    tries: list[int] = []

    def write_snapshot(
        _worker: BaseStorageWorker, index: int, _term: int, _chunks: Any, done: Callable[[Any], None]
    ) -> None:
        tries.append(index)
        done(StorageError("no space left"))

    monkeypatch.setattr(BaseStorageWorker, "write_snapshot", write_snapshot)
    config = config_in(tmp_path)
    config = replace(config, storage=replace(config.storage, snapshot_every_entries=1))
    async with LocalNode(config, "vpn-1", insecure=True, own_thread=False) as node:
        tick = node._runtime.persistence.tick
        tick(), tick()
        assert len(tries) == 1
        monkeypatch.setattr("raftstore.node.disk.persistence.SNAPSHOT_AGAIN_S", 0)
        node._runtime.persistence._snapshot_again_ns = 0
        tick(), tick()
        assert len(tries) == 3
