"""Saves the time that goes into what the tests do not look at."""

import pytest

from jepsen_like.bench import plot
from jepsen_like.bench.peers.raftstore import STORAGE
from jepsen_like.report import plots


@pytest.fixture
def no_pictures(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let reports and benchmarks draw nothing. Other tests check the pictures."""
    monkeypatch.setattr(plots, "PLOTS", {})
    monkeypatch.setattr(plot, "_figure", lambda result, path: None)


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give small log files to the nodes of benchmarks, because a node that restarts reads them to their end."""
    monkeypatch.setitem(STORAGE, "wal_segment_bytes", 4 << 20)
