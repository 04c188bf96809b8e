"""Saves the time that goes into what the tests do not look at."""

import pytest

from jepsen_like.bench import plot
from jepsen_like.bench.peers.raftstore import STORAGE
from jepsen_like.report import plots
from tests.support.effort import SMALL_LOG


@pytest.fixture
def no_pictures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let reports and benchmarks draw nothing. Other tests check the pictures."""
    monkeypatch.setattr(plots, "PLOTS", {})
    monkeypatch.setattr(plot, "_figure", lambda result, path: None)


@pytest.fixture
def light(monkeypatch: pytest.MonkeyPatch) -> None:
    """Save processor time in runs that need neither wrong clocks nor failing disks, and whose reports nobody reads."""
    monkeypatch.setattr("jepsen_like.cluster.faulty.FaultyCluster._make_shims", lambda self: None)
    monkeypatch.setattr("jepsen_like.runner.write_report", lambda directory: None)


@pytest.fixture(autouse=True)
def light_benchmarks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the nodes of benchmarks start faster, with small log files."""
    monkeypatch.setitem(STORAGE, "wal_segment_bytes", SMALL_LOG.segment_bytes)
