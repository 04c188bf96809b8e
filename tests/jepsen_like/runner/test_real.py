"""Short runs on real processes, with whichever kind of host this machine supports. Nothing may be left behind."""

import asyncio
import json
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jepsen_like import history, store
from jepsen_like.cluster import cluster as clusters
from jepsen_like.nemeses.upgrade import NEEDED
from jepsen_like.runner import Plan, Run
from raftstore.testing.waiting import until

pytestmark = pytest.mark.real_clock


def descendants() -> set[int]:
    """Return all processes that this process or its children have started."""
    children: dict[int, list[int]] = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                parent = int((entry / "stat").read_text().rpartition(")")[2].split()[1])
            except OSError, ProcessLookupError:
                continue
            children.setdefault(parent, []).append(int(entry.name))
    found: set[int] = set()
    left = [os.getpid()]
    while left:
        new = [pid for pid in children.get(left.pop(), []) if pid not in found]
        found.update(new)
        left += new
    return found


def temporary(directory: Path) -> list[Path]:
    return list(directory.glob("raftstore-*"))


@pytest.fixture
def short_tmp(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Path]:
    """The directory for all temporary files of a run. Its path is short enough for Unix sockets.

    The fixture asks for `tmp_path` without using it. Otherwise pytest might create that inside this directory, which is
    removed at the end.
    """
    with tempfile.TemporaryDirectory(prefix="jl", dir="/tmp") as directory:
        monkeypatch.setattr(tempfile, "tempdir", directory)
        yield Path(directory)


def finish(run: Run) -> dict[str, Any]:
    return asyncio.run(run.run())


@pytest.mark.usefixtures("no_pictures")
def test_a_run_with_kills_pauses_and_partitions_passes(short_tmp: Path, tmp_path: Path) -> None:
    """Three nodes keep their promises during three kinds of faults, and the run can be judged again from its files."""
    before = descendants()
    said: list[str] = []
    faults = ["kill", "pause", "partition"]
    plan = Plan("ownership", faults, 3, 7, 6, 50, seed=9559, store=tmp_path)
    results = finish(run := Run(plan, said.append))
    failed = {name: found for name, found in results["checkers"].items() if found["valid"] in (False, "unknown")}
    assert results["valid"] is True, failed
    found = history.load(run.directory / "history.jsonl").events
    assert {e["value"]["kind"] for e in found if e["f"] == "fault" and e["value"]["effective"]} == set(faults)
    assert results["checkers"]["run"]["remark"] == ""
    assert sum(event["type"] == "ok" and isinstance(event["process"], int) for event in found) > 50
    assert results["covered"]["refused"] > 10
    for name in ("dual_owner", "acknowledged", "versions", "audit_chain"):
        assert results["checkers"][name]["valid"] is True, name  # and not "not checked"
    assert (run.directory / "history.edn").read_text().count("\n") == len(found)
    assert sorted(path.stem for path in (run.directory / "final").iterdir()) == plan.node_ids
    assert (tmp_path / "latest").resolve() == run.directory
    assert any(line.startswith("hosts: ") for line in said)
    assert store.judge(run.directory, store.kept_verdicts(run.directory))["valid"] is True
    assert descendants() <= before and temporary(short_tmp) == []


def faults_of(run: Run) -> list[dict[str, Any]]:
    """Return the details of all faults that took effect."""
    found = [e["value"] for e in history.load(run.directory / "history.jsonl").events if e["f"] == "fault"]
    return [value["detail"] for value in found if value["effective"]]


def test_members_and_timing_change_under_load(light: None, short_tmp: Path, tmp_path: Path) -> None:
    """The leader gets a new address. One node leaves and returns, and another returns with an empty disk.

    Then all nodes get new timing settings.
    """
    plan = Plan("ownership", ["member"], 3, 16, 6, 40, seed=9721, store=tmp_path)
    results = finish(run := Run(plan, lambda _line: None))
    assert results["valid"] is True, results["checkers"]
    assert [fault["form"] for fault in faults_of(run)] == ["address", "remove", "replace", "timing"]


def test_the_cluster_is_upgraded_under_load(light: None, short_tmp: Path, tmp_path: Path) -> None:
    """All nodes get the next release, one of them is rolled back along the way, and the level rises by itself.

    From then on a node with the old release reports which one it needs.
    """
    plan = Plan("ownership", ["upgrade"], 3, 10, 6, 40, seed=163, store=tmp_path)
    results = finish(run := Run(plan, lambda _line: None))
    assert results["valid"] is True, results["checkers"]
    first, second = faults_of(run)
    assert len(first["installed"]) == 3 and first["rolled_back"] and not second["installed"]
    for fault in (first, second):
        assert "install a release on" in fault["said"] and NEEDED in fault["said"]


def test_a_cluster_is_restored_under_load(
    light: None, short_tmp: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is restored from a backup, and later from one survivor.

    Each time another node keeps running for a while, and must be refused when it comes back with its old disk. With the
    long lease of other runs it would overlap with the new cluster, but this test would take a minute longer.
    """
    monkeypatch.setattr("jepsen_like.runner.LONG_LEASE_MS", 2_000)
    plan = Plan("ownership", ["restore"], 3, 10, 6, 40, seed=1740, store=tmp_path)
    results = finish(run := Run(plan, lambda _line: None))
    if why := json.loads((run.directory / "test.json").read_text())["unavailable"].get("restore"):
        pytest.skip(why)
    assert results["valid"] is True, results["checkers"]
    assert [fault["form"] for fault in faults_of(run)] == ["snapshot", "recover"]
    assert all("REPLACED" in (run.directory / f"{fault['former']}.log").read_text() for fault in faults_of(run))
    assert results["checkers"]["eras"]["stats"]["eras"] == 3


def test_an_interrupted_run_leaves_nothing_behind(short_tmp: Path, tmp_path: Path) -> None:
    """The run is canceled during a fault.

    Its processes, namespaces and files are removed, but its history so far is kept.
    """
    before = descendants()

    async def main() -> Path:
        run = Run(Plan("lease", ["pause"], 3, 60, 3, 30, seed=1, store=tmp_path), lambda _line: None)
        task = asyncio.create_task(run.run())
        await until(lambda: task.done() or bool(run.nemeses and run.nemeses.current), "a fault has begun")
        assert not task.done(), task.result()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        return run.directory

    directory = asyncio.run(main())
    assert descendants() <= before and temporary(short_tmp) == []
    assert history.load(directory / "history.jsonl").events
    assert (directory / "n1.log").exists()


@pytest.mark.usefixtures("no_pictures")
def test_a_cluster_that_does_not_start_is_a_failure_and_leaves_nothing_behind(
    short_tmp: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a node exits at startup, the run fails with the node's message, and everything is cleaned up."""
    monkeypatch.setattr(clusters.Cluster, "data_dir", lambda self, node: self.directory / "cluster.conf")
    monkeypatch.setattr(
        "jepsen_like.cluster.programs.Raftstore.command",
        lambda *_given: ["sh", "-c", "echo no such luck; exit 3"],
    )
    before = descendants()
    results = finish(Run(Plan("ownership", [], 3, 5, 3, 30, seed=1, store=tmp_path), lambda _line: None))
    assert results["valid"] is False
    assert "no such luck" in json.dumps(results["checkers"]["run"]["kinds"])
    assert descendants() <= before and temporary(short_tmp) == []


@pytest.mark.usefixtures("light")
def test_stock_pysyncobj_runs_under_the_same_faults_and_the_same_judge(short_tmp: Path, tmp_path: Path) -> None:
    """Only longer runs show that it lets two nodes own one session.

    This run shows that its data path is observed and judged.
    """
    plan = Plan("dataplane", ["pause", "partition"], 3, 5, 6, 100, seed=13, stock=True, store=tmp_path)
    results = finish(Run(plan, lambda _line: None))
    assert results["checkers"]["dual_owner"]["valid"] in (True, False)  # and not "unknown": there was data
    assert "the node's own copy" in results["checkers"]["linearizable"]["remark"]
