"""Tests that a node that refuses its damaged files is rebuilt, and that the history records it."""

import contextlib
import os
import signal
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

from jepsen_like.cluster.faulty import REFUSAL, FaultyCluster
from jepsen_like.cluster.hosts import Hosts, LoopbackHosts
from jepsen_like.cluster.programs import DATA
from jepsen_like.nemeses.disk import back, judged_its_files, rebuild_refusing
from jepsen_like.nemeses.schedule import Nemeses
from raftstore.storage.values import REMEDY

NODES = ["n1", "n2", "n3"]
NODE = """
if [ -e "$1/damaged" ]; then echo "damaged: {refusal}"; exit 1; fi
if [ -e "$1/broken" ]; then echo "no such luck"; exit 1; fi
mkdir -p "$1"; touch "$1/serves"; exec sleep 60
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
        await judged_its_files(cluster, "n2")
        assert REFUSAL in (cluster.refuses("n2") or "")
        await rebuild_refusing(cluster)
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
        await rebuild_refusing(cluster)
        assert cluster.notifications == [] and cluster.damaged == {"n1", "n3"}  # both run: there is nothing to do yet
        for node in ("n1", "n3"):
            cluster.kill(node)
        await cluster.nemeses.heal()  # starts both
        await cluster.wait_ready(NODES)
        rebuilt = [event for event in cluster.notifications if event[1] == "rebuild"]
        assert rebuilt == [(f, "rebuild", [node]) for node in ("n1", "n3") for f in ("fault", "heal")]
        assert cluster.nemeses.rebuilt == ["n1", "n3"] and cluster.surprises == []


async def test_a_node_that_exits_for_another_reason_is_not_rebuilt(tmp_path: Path) -> None:
    """If the message does not name the remedy, the node keeps its disk, and its exit counts as a problem of the run."""
    async with shells(tmp_path) as cluster:
        cluster.kill("n2")
        cluster.damage("n2", "broken")
        cluster.start("n2")
        await judged_its_files(cluster, "n2")
        await rebuild_refusing(cluster)
        assert cluster.notifications == [] and (cluster.data_dir("n2") / "broken").exists()
        assert len(cluster.surprises) == 1 and "no such luck" in cluster.surprises[0]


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
