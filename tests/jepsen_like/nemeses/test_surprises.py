"""Tests that a run fails if the cluster breaks a rule of an upgrade or of a restore."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.cluster.programs import of_next_release
from jepsen_like.nemeses import fault, upgrade
from jepsen_like.nemeses.restore import return_with_old_disk
from jepsen_like.nemeses.upgrade import Upgrade, raise_too_early, start_outdated
from jepsen_like.sim.releases import NEW
from raftstore.client import Client
from raftstore.errors import Unavailable
from raftstore.members import ClusterMap, Member
from raftstore.types import Reason

MAP = ClusterMap(1, "c" * 32, NEW - 1, (Member("n1", "a:1"), Member("n2", "b:1")), ())


class Cluster:
    """A cluster whose nodes do nothing, and serve whatever their release."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.node_ids = ["n1", "n2"]
        self.upgraded = {"n1"}
        self.level_may_rise = False
        self.changing = {"n2"}
        self.removed: set[str] = set()
        self.surprises: list[str] = []
        (directory / "n2.log").write_text(f"{upgrade.NEEDED}, it said the last time\n")

    def note_ends(self) -> None: ...

    def note_members(self, members: set[str]) -> None: ...

    def start(self, node: str) -> None: ...

    def kill(self, node: str) -> None: ...

    async def isolate(self, node: str | None) -> None: ...

    async def stop(self, node: str) -> None: ...

    async def leader(self) -> str:
        return "n1"

    def endpoint(self, node: str) -> str:
        return f"unix:/{node}.sock"

    def with_quorum(self) -> dict[str, bool]:
        return dict.fromkeys(self.node_ids, True)

    def is_running(self, node: str) -> bool:
        return True

    async def answers(self, node: str) -> bool:
        return True

    async def serves(self, node: str) -> bool:
        return True

    def log_end(self, node: str) -> str:
        return "the end of the log"


def surprises(directory: Path, work: Callable[[Any], Awaitable[object]]) -> list[str]:
    """Return what the work finds wrong with such a cluster."""
    cluster = Cluster(directory)

    async def main() -> None:
        await work(cluster)

    asyncio.run(main())
    return cluster.surprises


def test_a_level_that_rises_too_early_is_a_surprise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This leader grants the higher level although n2 has the old release. A leader that refuses is right."""
    refusal: Exception | None = None

    class Leader(Client):
        async def cluster_map(self) -> ClusterMap:
            return MAP

        async def change_map(self, wanted: ClusterMap) -> ClusterMap:
            assert wanted.level == NEW
            if refusal is not None:
                raise refusal
            return wanted

    monkeypatch.setattr(upgrade, "Client", Leader)
    found = surprises(tmp_path, raise_too_early)
    assert found == ["the protocol level rose, although n2 does not support it"]
    refusal = Unavailable(Reason.CHANGE_REFUSED, "n2 does not speak it")
    assert surprises(tmp_path, raise_too_early) == []


def test_a_level_that_rises_unasked_beside_an_old_member_is_a_surprise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Leader(Client):
        async def cluster_map(self) -> ClusterMap:
            return MAP.with_level(NEW)

    monkeypatch.setattr(upgrade, "Client", Leader)
    assert surprises(tmp_path, raise_too_early) == ["the protocol level rose, although n2 does not support it"]


def test_an_old_release_that_logs_nothing_is_a_surprise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """What the node logged before this start does not count."""
    monkeypatch.setattr(fault, "REFUSED_WAIT_S", 0.2)
    (found,) = surprises(tmp_path, lambda cluster: start_outdated(cluster, "n2"))
    assert found == "n2 should have been refused, but logged no refusal: the end of the log"


def test_an_old_release_that_starts_slowly_is_no_surprise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It logs its refusal only after more polls than a running node gets."""
    monkeypatch.setattr(fault, "REFUSED_WAIT_S", fault.POLL_S)
    asked = []

    async def answers(_cluster: Cluster, node: str) -> bool:
        asked.append(node)
        if len(asked) == 3:
            with (tmp_path / "n2.log").open("a") as log:
                log.write(upgrade.NEEDED)
        return False

    monkeypatch.setattr(Cluster, "answers", answers)
    assert surprises(tmp_path, lambda cluster: start_outdated(cluster, "n2")) == []


def test_an_old_release_that_serves_is_a_surprise(tmp_path: Path) -> None:
    """It must not serve after the level is raised. When the fault stops, the node gets the next release."""

    async def stop_after_the_rise(cluster: Any) -> None:
        cluster.level_may_rise = True
        await Upgrade().stop(cluster, {})

    (found,) = surprises(tmp_path, stop_after_the_rise)
    assert found == f"n2 serves with the old release at protocol level {NEW}"


def test_a_disk_of_a_previous_cluster_that_serves_is_a_surprise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Here the node with that disk reports that it is ready, and no other node refuses it."""
    monkeypatch.setattr(fault, "REFUSED_WAIT_S", 0.2)
    silent, serves = surprises(tmp_path, lambda cluster: return_with_old_disk(cluster, "n2"))
    assert silent.startswith("n2 should have been refused")
    assert serves == "n2 is serving with a disk from the previous cluster"


def test_the_next_release_runs_the_same_program() -> None:
    """Only the module that changes the release comes before it."""
    assert of_next_release(["python", "-m", "raftstore", "run"])[2:] == [
        "jepsen_like.cluster.next_release",
        "raftstore",
        "run",
    ]
