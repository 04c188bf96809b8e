"""Tests that a node that refuses its damaged files is rebuilt, and that the history records it."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.cluster.cluster import ClusterError
from jepsen_like.cluster.faulty import REFUSAL, FaultyCluster
from jepsen_like.cluster.hosts import Hosts, LoopbackHosts
from jepsen_like.cluster.programs import DATA
from jepsen_like.nemeses import disk
from jepsen_like.nemeses.disk import Disk, back
from jepsen_like.nemeses.schedule import Nemeses
from raftstore.storage.values import REMEDY
from raftstore.testing.waiting import until

NODES = ["n1", "n2", "n3"]
NODE = """
while [ -e "$1/slow" ]; do sleep 0.02; done
if [ -e "$1/damaged" ]; then echo "damaged: {refusal}"; exit 1; fi
if [ -e "$1/broken" ]; then echo "no such luck"; exit 1; fi
mkdir -p "$1"; touch "$1/serves"
until [ -s "$1/last-words" ]; do sleep 0.02; done
cat "$1/last-words"; rm "$1/last-words"; exit 1
"""


class Shell:
    """A program that checks its files and then serves."""

    def write(self, directory: Path, nodes: Sequence[str], hosts: Hosts) -> None:
        """This program reads no files."""

    def command(self, directory: Path, node: str, hosts: Hosts) -> list[str]:
        return ["sh", "-c", NODE.format(refusal=REFUSAL), "node", str(directory / "data" / node / DATA)]

    def parameters(self) -> dict[str, object]:
        return {}


class Shells(FaultyCluster):
    """A cluster of such programs, which are queried through their files."""

    def __init__(self, directory: Path) -> None:
        super().__init__(Shell(), NODES, LoopbackHosts(NODES, 1), directory)
        self.notifications: list[tuple[str, Any, Any]] = []
        self.nemeses = Nemeses(self, [], lambda: 0.0, self._tell)

    def _tell(self, f: str, value: dict[str, Any]) -> None:
        self.notifications.append((f, value["kind"], value["nodes"]))

    def damage(self, node: str, file: str = "damaged") -> None:
        (self.data_dir(node) / file).touch()
        self.damaged.add(node)

    def kill(self, node: str) -> None:
        super().kill(node)
        (self.data_dir(node) / "serves").unlink(missing_ok=True)

    async def status(self, node: str) -> dict[str, Any] | None:
        serves = self.is_running(node) and (self.data_dir(node) / "serves").exists()
        return {"ready": True} if serves else None


@contextlib.asynccontextmanager
async def shells(directory: Path) -> AsyncIterator[Shells]:
    cluster = Shells(directory)
    (directory / "run").mkdir()
    try:
        for node in NODES:
            cluster.start(node)
        await cluster.wait_ready(NODES)
        yield cluster
    finally:
        await cluster.close()


def test_node_messages_are_understood() -> None:
    """The runner recognizes a refusal by the remedy that the node's message names."""
    assert REFUSAL in REMEDY


async def test_a_node_that_refuses_its_files_is_rebuilt(tmp_path: Path) -> None:
    """It restarts with an empty disk.

    The history has the start and the end of that fault, and the run has no other problem.
    """
    async with shells(tmp_path) as cluster:
        cluster.kill("n2")
        cluster.damage("n2")
        cluster.start("n2")
        await until(lambda: not cluster.is_running("n2"))
        await back(cluster)
        assert cluster.is_running("n2") and not (cluster.data_dir("n2") / "damaged").exists()
        assert cluster.notifications == [("fault", "rebuild", ["n2"]), ("heal", "rebuild", ["n2"])]
        assert cluster.surprises == [] and cluster.lost_disks == set() and cluster.damaged == set()


async def test_a_node_that_refuses_only_at_a_later_start_is_rebuilt_then(tmp_path: Path) -> None:
    """A node may start although its files are damaged.

    The runner remembers that, and rebuilds the node when it refuses.
    """
    async with shells(tmp_path) as cluster:
        for node in ("n1", "n3"):
            cluster.damage(node)
        await back(cluster)
        assert cluster.notifications == [] and cluster.damaged == {"n1", "n3"}  # both run: there is nothing to do yet
        for node in ("n1", "n3"):
            cluster.kill(node)
        await cluster.nemeses.heal()  # starts both
        await cluster.wait_ready(NODES)
        rebuilt = [event for event in cluster.notifications if event[1] == "rebuild"]
        assert rebuilt == [(f, "rebuild", [node]) for node in cluster.nemeses.rebuilt for f in ("fault", "heal")]
        assert sorted(cluster.nemeses.rebuilt) == ["n1", "n3"] and cluster.surprises == []


async def test_a_node_that_exits_for_another_reason_is_not_rebuilt(tmp_path: Path) -> None:
    """If the message does not name the remedy, the node keeps its disk, and its exit counts as a problem of the run."""
    async with shells(tmp_path) as cluster:
        cluster.kill("n2")
        cluster.damage("n2", "broken")
        cluster.start("n2")
        with pytest.raises(ClusterError, match="n2, whose files this run has damaged on purpose, exited with status 1"):
            await cluster.wait_ready(NODES)
        assert cluster.notifications == [] and (cluster.data_dir("n2") / "broken").exists()
        assert len(cluster.surprises) == 1 and "no such luck" in cluster.surprises[0]


async def test_a_node_that_refuses_after_all_waits_of_the_nemesis_is_rebuilt(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a busy machine, a node may take any time to read its files."""
    monkeypatch.setattr(disk, "BACK_WAIT_S", 0.1)
    async with shells(tmp_path) as cluster:
        cluster.kill("n2")
        cluster.damage("n2")
        cluster.damage("n2", "slow")
        cluster.lost_disks.add("n2")
        await cluster.nemeses.heal()
        ready = asyncio.ensure_future(cluster.wait_ready(NODES))
        await asyncio.sleep(0)
        (cluster.data_dir("n2") / "slow").unlink()
        await ready
        assert cluster.nemeses.rebuilt == ["n2"] and cluster.surprises == [] and cluster.lost_disks == set()


async def test_the_end_of_another_fault_does_not_forget_a_refusal(tmp_path: Path) -> None:
    async with shells(tmp_path) as cluster:
        cluster.kill("n2")
        cluster.damage("n2")
        cluster.start("n2")
        await until(lambda: not cluster.is_running("n2"))
        cluster.start_all()
        assert "n2" in cluster.refused


@pytest.mark.parametrize(("words", "is_planted"), [("No space left on device", True), ("no such luck", False)])
async def test_a_late_exit_is_excused_only_if_it_names_the_planted_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str, is_planted: bool
) -> None:
    monkeypatch.setattr(disk, "EXIT_WAIT_S", 0)
    async with shells(tmp_path) as cluster:
        cluster.may_end.add("n2")
        await Disk().heal(cluster)
        (cluster.data_dir("n2") / "last-words").write_text(words)
        await until(lambda: not cluster.is_running("n2"))
        with contextlib.nullcontext() if is_planted else pytest.raises(ClusterError, match=words):
            await cluster.wait_ready(NODES)
        assert cluster.is_running("n2") == is_planted == (cluster.surprises == [])


@pytest.mark.parametrize("crashes_silently", [False, True])
async def test_a_crash_after_a_survived_disk_error_is_a_surprise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, crashes_silently: bool
) -> None:
    monkeypatch.setattr(disk, "EXIT_WAIT_S", 0)
    async with shells(tmp_path) as cluster:
        cluster.may_end.add("n2")
        await Disk().heal(cluster)
        warning = "WARNING cannot write a snapshot: No space left on device\n"
        if crashes_silently:
            cluster.log_path("n2").write_text(warning)
            os.kill(cluster.processes["n2"].pid, signal.SIGKILL)
        else:
            (cluster.data_dir("n2") / "last-words").write_text(f"{warning}KeyError: 'n3'\n")
        await until(lambda: not cluster.is_running("n2"))
        cluster.revive()
        assert len(cluster.surprises) == 1 and not cluster.is_running("n2")


async def test_a_node_that_exits_while_it_is_being_stopped_is_judged_immediately(tmp_path: Path) -> None:
    """A removed node may exit on its own just before the signal.

    Once it is a member again, that would be unexpected.
    """
    cluster = Shells(tmp_path)
    cluster.removed.add("n1")
    cluster.start("n1")
    child = cluster.processes["n1"]
    child.resume = lambda: (os.kill(child.pid, signal.SIGKILL), child.wait())  # The stop starts with this call.
    await cluster.stop("n1")
    cluster.removed.clear()
    cluster.note_ends()
    assert cluster.surprises == []
