"""Tests of simulated clusters that permanently lose their majority and are restored."""

import json
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from jepsen_like.sim.cluster.maps import Maps
from jepsen_like.sim.cluster.world import World
from jepsen_like.sim.machine.disk import SimDisk
from jepsen_like.sim.plans.plan import RESTORE, Moment, draw
from jepsen_like.sim.run import Options, run_plan
from jepsen_like.sim.schedules import quiet_plan
from raftstore.members import ClusterMap, Member

pytestmark = pytest.mark.slow

FOUNDERS = tuple(Member(f"n{i}", f"10.0.0.{i}:7400", store_id=i) for i in (1, 2, 3))
FIRST = ClusterMap(1, "c" * 32, 1, FOUNDERS, ())


@pytest.mark.parametrize("seed", range(8))
def test_a_restored_cluster_keeps_every_promise(seed: int, tmp_path: Path) -> None:
    """Some of these runs use a survivor, and the others use a backup. A previous owner may still act at first."""
    plan = replace(draw(seed, time_limit_s=20), faults=(Moment(5_000, RESTORE, seed),))
    result = run_plan(plan, Options(store=str(tmp_path)))
    assert result.valid is True, result.line()
    checkers = json.loads((tmp_path / "results.json").read_text())["checkers"]
    assert checkers["eras"]["stats"]["eras"] == 2


def test_the_history_shows_an_old_disk_that_has_returned_just_before_the_next_loss() -> None:
    """Otherwise the checkers would take what its node reads there for an answer of the later cluster."""
    world = World(quiet_plan())
    machine = world.machine_list[0]
    machine.disk.cluster_id = "first"
    world.lose_cluster()
    machine.exchange_disk()
    machine.disk.cluster_id = "second"
    world.note_cluster(machine)
    machine.exchange_disk()
    world.lose_cluster()
    assert [(event["f"], event["value"]) for event in world.history] == [("emptied", 1), ("returned", 0)]


def test_half_of_the_seats_may_continue() -> None:
    """A leader may take the seat of a lost disk away, and then the other half is a majority."""
    maps = Maps()
    maps.appended(FIRST)
    assert not maps.can_continue([("n1", 1), ("n2", 9)])
    assert maps.can_continue([("n1", 1), ("n2", 2)])
    maps.appended(FIRST.without_member("n3"))
    assert maps.can_continue([("n1", 1)])


def test_a_directory_can_be_copied_to_an_empty_disk() -> None:
    """The audit trail continues there. Everything else is gone."""
    disk = SimDisk(Random(1))
    for directory in ("/data/audit", "/data/wal"):
        disk.makedirs(directory)
        disk.open(f"{directory}/file", create=True).pwrite(b"1", 0)
    disk.wipe(but="/data/audit")
    assert disk.listdir("/data") == ["audit"]
    assert disk.open("/data/audit/file").pread(1, 0) == b"1"
