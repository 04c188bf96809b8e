"""One round of faults on real nodes and workers."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from jepsen_like import history
from jepsen_like.workers.outcome import judge
from raftstore.testing.child import python_environment

pytestmark = pytest.mark.real_clock


def test_real_workers_lose_no_value_through_reloads_kills_and_pauses(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "jepsen_like", "workers", "--time-limit", "1", "--seed", "1", "--store", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, check=False, env=python_environment())
    assert done.returncode == 0, done.stdout + done.stderr
    stored = history.load(tmp_path / "workers" / "latest" / "history.jsonl")
    assert judge(stored.events).valid is True
