"""Skips expensive work that the tests do not check."""

import pytest

from jepsen_like.bench import plot
from jepsen_like.bench.peers.raftstore import STORAGE
from jepsen_like.report import plots
from tests.support.effort import SMALL_LOG


@pytest.fixture
def no_pictures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep reports and benchmarks from drawing plots. Other tests check the plots."""
    monkeypatch.setattr(plots, "PLOTS", {})
    monkeypatch.setattr(plot, "_figure", lambda result, path: None)


@pytest.fixture
def light(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save CPU time in runs that need neither skewed clocks nor failing disks, and whose reports are not read."""
    monkeypatch.setattr("jepsen_like.cluster.faulty.FaultyCluster._make_shims", lambda self: None)
    monkeypatch.setattr("jepsen_like.runner.write_report", lambda directory: None)


@pytest.fixture(autouse=True)
def light_benchmarks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make benchmark nodes start faster, with small log files."""
    monkeypatch.setitem(STORAGE, "wal_segment_bytes", SMALL_LOG.segment_bytes)
