"""Tests that an interrupted run cleans up after itself, and that the next run cleans up after a killed one."""

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest

from jepsen_like.commands import UNKNOWN
from raftstore.testing.child import python_environment
from raftstore.testing.waiting import wait_until

pytestmark = pytest.mark.real_clock

WAIT_S = 60.0
POLL_S = 0.05


def wait_for(condition: Callable[[], bool], running: subprocess.Popen[str]) -> None:
    wait_until(lambda: running.poll() is not None or condition(), within_s=WAIT_S, poll_s=POLL_S)
    assert running.poll() is None


def holders(directory: str) -> list[int]:
    """Return the processes whose command line names that directory."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                command_line = (entry / "cmdline").read_bytes()
            except OSError:
                continue
            if directory.encode() in command_line:
                found.append(int(entry.name))
    return found


def test_an_interrupted_sweep_ends_and_leaves_nothing_behind(tmp_path: Path) -> None:
    """Two signals arrive during a fault. The run is cleaned up, no other run starts, and the verdict is unknown."""
    history = tmp_path / "store" / "latest" / "history.jsonl"
    arguments = ["--workloads", "lease,register", "--nemeses", "pause", "--nodes", "3", "--hosts", "loopback"]
    arguments += ["--time-limit", "60", "--seed", "1", "--store", str(tmp_path / "store")]
    with tempfile.TemporaryDirectory(prefix="jl", dir="/tmp") as short:
        running = subprocess.Popen(
            [sys.executable, "-m", "jepsen_like", "test-all", *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=python_environment() | {"TMPDIR": short},
        )
        try:
            wait_for(lambda: history.exists() and '"effective":true' in history.read_text().replace(" ", ""), running)
            assert len(holders(short)) >= 3
            running.send_signal(signal.SIGTERM)
            running.send_signal(signal.SIGINT)
            said, _ = running.communicate(timeout=WAIT_S)
        finally:
            running.kill()
            running.wait()
        assert running.returncode == UNKNOWN, said
        assert "interrupted: healed and cleaned up; no verdict" in said and "interrupted lease-pause" in said
        assert "--- 2 of 2" not in said
        assert holders(short) == [] and list(Path(short).iterdir()) == []


def test_a_killed_run_leaves_no_directory_once_another_run_has_begun(tmp_path: Path) -> None:
    """After SIGKILL, a run cannot clean up. The next run removes unused directories, and nothing else."""
    with tempfile.TemporaryDirectory(prefix="jl", dir="/tmp") as short:
        command = [sys.executable, "-m", "jepsen_like", "test", "--nemesis", "member", "--nodes", "1"]
        command += ["--hosts", "loopback", "--seed", "1", "--store", str(tmp_path / "store")]
        environment = python_environment() | {"TMPDIR": short}
        other = Path(short) / "raftstore-of-another-program"
        other.mkdir()
        with subprocess.Popen(command, stdout=subprocess.DEVNULL, text=True, env=environment) as killed:
            wait_for(lambda: any(Path(short).glob("*/run/n1.sock")), killed)
            killed.kill()
        assert len(list(Path(short).iterdir())) == 2
        subprocess.run(command, stdout=subprocess.DEVNULL, env=environment, check=False, timeout=WAIT_S)
        assert list(Path(short).iterdir()) == [other]
