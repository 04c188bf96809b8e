"""Gives the tests of the command line a cluster of fake nodes."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fake_cluster import FakeCluster


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[FakeCluster]:
    """Three running nodes; vpn-1 leads."""
    fake = FakeCluster(tmp_path)
    fake.start()
    yield fake
    fake.close()
