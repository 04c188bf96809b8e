"""Tests of the trial with very many sessions, at a small size on real processes, and of how its figures are judged."""

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.bench.histogram import HdrHistogram
from jepsen_like.bench.targets.raftstore_scale import LoopMonitor
from jepsen_like.bench.trials import TRIALS, sized
from jepsen_like.bench.trials.scale import Scale, joined, share_beside_snapshots, stalls, summed
from jepsen_like.bench.trials.scale_findings import findings

MS = 1_000_000


@pytest.fixture
def short_directory() -> Iterator[Path]:
    """A directory whose path is short enough for Unix sockets."""
    with tempfile.TemporaryDirectory(prefix="scale-", dir="/tmp") as path:
        yield Path(path)


def load(per_second: float = 100.0, quiet_ms: int = 1, snapshot_ms: int = 2) -> dict[str, Any]:
    return {
        "per_second": per_second,
        "told": {},
        "latency": {
            "quiet": HdrHistogram([quiet_ms * MS]).as_json(),
            "snapshot": HdrHistogram([snapshot_ms * MS]).as_json(),
        },
    }


def figures() -> dict[str, Any]:
    stall = {"worst_ms": {"quiet": 30.0, "snapshot": 40.0}, "idle_ms": 20.0, "snapshot_ms": [2_000.0, 3_000.0]}
    return {
        "sessions": 1_000_000,
        "moved": 100_000,
        "fill": {"per_second": 10_000.0},
        "memory": {"per_session": {"n1": 400.0, "n2": 601.0}},
        "throughput": {
            "few": [100.0, 110.0],
            "many": [95.0, 99.0],
            "ratio": 0.92,
            "all_in_turn": 80.0,
            "beside_snapshots": [0.25],
        },
        "snapshot_full": {**load(), **stall, "worst_ms": {"quiet": 70.0, "snapshot": 60.0}},
        "snapshot_light": {**load(), **stall},
        "expiry": {**load(), **stall, "swept_seconds": 4.0},
        "drain": {"seconds": 31.0, "moved": 100_000, "failed": 0, "before": load(200.0), "meanwhile": load(150.0)},
        "restart_one": {"seconds": 9.0, "sessions": 1_000_000, "meanwhile": load()},
        "restart_all": {"seconds": 16.0},
        "wiped": {"seconds": 20.0, "sessions": 1_000_000, "meanwhile": load()},
    }


def test_every_promise_about_many_sessions_has_a_row_and_the_worst_node_counts() -> None:
    """The highest memory use of any node, the stall with and without a snapshot, and others' latency during a drain."""
    rows = findings(figures())
    assert [row.measured for row in rows] == [601.0, 0.92, 60.0, 40.0, 40.0, 31.0, 9.0, 16.0, 20.0]
    assert (
        "70 ms without one, an idle loop beside it 20 ms" in rows[2].note
        and "p99.9 of a transition 2.0 ms, without 1.0 ms" in rows[2].note
    )
    assert "150/s" in rows[5].note and "before 200/s" in rows[5].note


def test_memory_that_a_machine_does_not_report_is_shown_as_unknown() -> None:
    """The row is still there."""
    row = findings({**figures(), "memory": {"per_session": {}}})[0]
    assert row.measured is None and row.note == "not reported here"


def test_measurements_of_several_nodes_add_up_and_consecutive_ones_are_averaged() -> None:
    """Rates of different nodes are added. Rates of the same callers at different times are averaged."""
    one = {**load(), "ops": 50, "seconds": 0.5, "told": {"NO_QUORUM": 2}}
    both = summed([one, {**one, "told": {"NO_QUORUM": 1, "SESSION_FROZEN": 4}}])
    assert both["per_second"] == 200.0 and both["told"] == {"NO_QUORUM": 3, "SESSION_FROZEN": 4}
    later = joined([both, {**both, "per_second": 100.0}])
    assert later["per_second"] == 150.0 and later["told"] == {"NO_QUORUM": 6, "SESSION_FROZEN": 8}
    assert HdrHistogram.from_json(later["latency"]["quiet"]).total == 4


def test_work_done_during_a_snapshot_is_reported_as_a_share_of_the_total() -> None:
    """Writing a snapshot takes CPU time, so anyone who compares rates needs this share."""
    found = load()
    assert share_beside_snapshots(found) == 0.5
    found["latency"] = {"quiet": HdrHistogram([1, 2, 3]).as_json(), "snapshot": HdrHistogram([]).as_json()}
    assert share_beside_snapshots(found) == 0.0
    assert "being written: 25%" in findings(figures())[1].note


def test_the_worst_stall_of_all_nodes_counts_with_and_without_snapshots() -> None:
    """There is one figure for the time during snapshots, and one for the rest."""
    seen = [
        {"worst_ms": {"quiet": 3.0, "snapshot": 9.0}, "idle_ms": 1.0, "snapshot_ms": [5.0]},
        {"worst_ms": {"quiet": 4.0, "snapshot": 1.0}, "idle_ms": 2.0, "snapshot_ms": []},
    ]
    assert stalls(seen) == {"worst_ms": {"quiet": 4.0, "snapshot": 9.0}, "idle_ms": 2.0, "snapshot_ms": [5.0]}


async def test_a_pause_counts_for_the_snapshot_that_it_overlaps() -> None:
    """A pause counts if it began before, during or at the end of the snapshot, but not if it began afterwards."""
    monitor = LoopMonitor()
    monitor.begin()
    monitor._due_ns -= 9 * MS
    monitor._turned()
    assert monitor.worst_ns["snapshot"] == 0 and monitor.worst_ns["quiet"] >= 7 * MS
    monitor.begun, monitor.is_writing = 1, True  # freezing the state is part of the pause that ends now
    monitor._due_ns -= 9 * MS
    monitor._turned()
    monitor.is_writing = False
    assert monitor.take()["worst_ms"]["snapshot"] >= 7
    monitor._due_ns -= 9 * MS
    monitor._turned()
    assert monitor.take()["worst_ms"]["snapshot"] >= 7  # it ended since the last iteration
    monitor._due_ns -= 9 * MS
    monitor._turned()
    assert monitor.take()["worst_ms"]["snapshot"] == 0


async def test_a_snapshot_counts_only_under_the_watch_that_saw_all_of_it() -> None:
    """If a snapshot began or ended before the watch, the watch may have missed its stalls."""
    monitor = LoopMonitor()
    monitor.snapshot_begins()(True)  # before any watch
    early = monitor.snapshot_begins()
    monitor.begin()
    early(True)
    assert monitor.take()["snapshot_ms"] == []
    monitor.begin()
    late = monitor.snapshot_begins()
    assert monitor.take()["snapshot_ms"] == []
    late(True)
    monitor.begin()
    monitor.snapshot_begins()(True)
    monitor.snapshot_begins()(False)  # it failed
    assert len(monitor.take()["snapshot_ms"]) == 1


def test_its_size_is_chosen_by_the_number_of_sessions() -> None:
    """The option --sessions sets the size, and --quick makes it small."""
    assert sized("scale", quick=False, given={"sessions": 5_000, "kills": 3}) == Scale(sessions=5_000)
    quick = sized("scale", quick=True, given={"sessions": None})
    assert isinstance(quick, Scale) and quick.sessions < 100_000 == TRIALS["scale"].moved  # type: ignore[attr-defined]
    assert quick.estimate_seconds < TRIALS["scale"].estimate_seconds


@pytest.mark.real_clock
def test_the_trial_at_its_smallest_finds_everything(short_directory: Path) -> None:
    """Runs all phases on real nodes: fill, compare, snapshots, expiry, drain and restarts. Every row has a value."""
    said: list[str] = []
    small = Scale(
        sessions=1_200, moved=200, callers=4, seconds=0.1, rounds=1, snapshot_every_entries=100, due_after_ms=4_000
    )
    result = asyncio.run(small.run(short_directory, said.append))
    assert all(row.measured is not None for row in result.findings)
    found = result.figures
    assert found["drain"]["moved"] == 200 and found["drain"]["failed"] == 0
    assert found["wiped"]["sessions"] == found["restart_one"]["sessions"] == 1_400  # includes expired tombstones
    assert found["snapshot_full"]["snapshot_ms"] and found["snapshot_light"]["snapshot_ms"]
    assert any("restart" in line for line in said)
