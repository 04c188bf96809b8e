"""Tests of the shim, which skews a process's clocks and makes its disk fail."""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from jepsen_like.cluster.shim import Shim, compile_shim

pytestmark = pytest.mark.real_clock

CLOCKS = """
import json, time
COARSE = 6  # CLOCK_MONOTONIC_COARSE: a clock that the shim leaves alone
def now():
    while True:
        true = time.clock_gettime_ns(COARSE)
        report = {"boot": time.clock_gettime_ns(time.CLOCK_BOOTTIME), "mono": time.monotonic_ns(),
                "raw": time.clock_gettime_ns(time.CLOCK_MONOTONIC_RAW), "true": true}
        if time.clock_gettime_ns(COARSE) == true:  # else another process ran between two of these
            return report
began = now()
time.sleep(0.5)
ended = now()
print(json.dumps({name: (ended[name] - began[name]) / 1e9 for name in began} | {"wall": time.time()}))
"""
TURNS = """
import json, threading, time
COARSE = 6
def busy():
    while not over:
        sum(range(1000))
over = False
time.sleep(2.0)  # long enough for the clocks to be far apart
threading.Thread(target=busy).start()
began = time.clock_gettime(COARSE)
for _ in range(5):
    time.sleep(0)  # gives the interpreter lock away, and has to wait for it
print(json.dumps(time.clock_gettime(COARSE) - began))
over = True
"""
DISK = """
import errno, json, os, sys, time
report = {}
for name, place in (("inside", sys.argv[1]), ("outside", sys.argv[2])):
    fd = os.open(place + "/file", os.O_RDWR | os.O_CREAT)
    for call, do in (("write", lambda: os.pwrite(fd, b"x", 0)), ("sync", lambda: os.fdatasync(fd))):
        began = time.perf_counter()
        try:
            do()
            report[f"{name} {call}"] = "ok"
        except OSError as problem:
            report[f"{name} {call}"] = errno.errorcode[problem.errno]
        report[f"{name} {call} ms"] = (time.perf_counter() - began) * 1e3
print(json.dumps(report))
"""


@pytest.fixture(scope="module")
def library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return compile_shim(tmp_path_factory.mktemp("shim"))


@pytest.fixture
def shim(library: Path, tmp_path: Path) -> Iterator[Shim]:
    (tmp_path / "inside").mkdir()
    (tmp_path / "outside").mkdir()
    found = Shim(library, tmp_path / "page", tmp_path / "inside")
    yield found
    found.close()


def disk(shim: Shim, directory: Path) -> dict[str, Any]:
    command = [sys.executable, "-c", DISK, str(directory / "inside"), str(directory / "outside")]
    done = subprocess.run(command, env={**os.environ, **shim.environment()}, capture_output=True, text=True, check=True)
    report: dict[str, Any] = json.loads(done.stdout)
    return report


def clocks(shim: Shim) -> dict[str, float]:
    """Return how many seconds pass on each clock of a process while it sleeps for half a second."""
    environment = {**os.environ, **shim.environment()}
    done = subprocess.run([sys.executable, "-c", CLOCKS], env=environment, capture_output=True, text=True, check=True)
    report: dict[str, float] = json.loads(done.stdout)
    return report


def test_an_idle_shim_changes_nothing(shim: Shim, tmp_path: Path) -> None:
    """With no faults set, the disk works and the clocks are correct. The shim counts how often it was called."""
    report = disk(shim, tmp_path)
    assert [report[f"{name} {call}"] for name in ("inside", "outside") for call in ("write", "sync")] == ["ok"] * 4
    assert shim.get("clock_reads") > 0


@pytest.mark.parametrize("error", ["EIO", "ENOSPC"])
def test_writes_below_the_directory_fail(shim: Shim, tmp_path: Path, error: str) -> None:
    """Only writes to the node's own files fail."""
    shim.fail_writes(error)
    report = disk(shim, tmp_path)
    assert (report["inside write"], report["inside sync"], report["outside write"]) == (error, "ok", "ok")
    shim.heal_disk()
    assert disk(shim, tmp_path)["inside write"] == "ok"


def test_syncs_fail_and_are_slow(shim: Shim, tmp_path: Path) -> None:
    """Only syncs of the node's own files fail or are slow."""
    shim.fail_syncs("EIO")
    assert disk(shim, tmp_path)["inside sync"] == "EIO"
    shim.heal_disk()
    shim.slow_syncs(1_000)
    report = disk(shim, tmp_path)
    assert report["inside sync"] == "ok" and report["inside sync ms"] >= 1_000 > report["outside sync ms"]


@pytest.mark.parametrize("ppm", [400_000, -400_000])
def test_monotonic_clocks_run_at_a_different_rate(shim: Shim, ppm: int) -> None:
    """All monotonic clocks are equally fast or slow, and a sleep takes as long as these clocks say."""
    shim.run_at(ppm)
    report = clocks(shim)
    for name in ("boot", "mono", "raw"):
        assert report[name] / report["true"] == pytest.approx(1 + ppm / 1e6, rel=0.1)
    assert 0.5 <= report["mono"] < 5


def test_only_the_wall_clock_jumps(shim: Shim) -> None:
    """If the wall clock jumps back by an hour, the monotonic clocks do not."""
    shim.jump_wall(-3_600_000)
    report = clocks(shim)
    now = float(subprocess.run(["date", "+%s"], capture_output=True, text=True, check=True).stdout)
    assert -3_660 < report["wall"] - now < -3_540
    assert report["boot"] / report["true"] == pytest.approx(1, rel=0.1)


def test_an_unreasonable_rate_is_refused(shim: Shim) -> None:
    """A clock cannot stand still or run backwards."""
    with pytest.raises(ValueError, match="rate"):
        shim.run_at(-1_000_000)


def test_threads_switch_as_promptly_as_usual(library: Path, tmp_path: Path) -> None:
    """Threads wait for the GIL on a clock that the shim changes.

    They must not wait longer because of that, whether the clock is fast or slow.
    """
    with contextlib.ExitStack() as stack:
        running = []
        for rate_ppm in (400_000, -400_000):
            shim = stack.enter_context(contextlib.closing(Shim(library, tmp_path / f"page{rate_ppm}", tmp_path)))
            shim.run_at(rate_ppm)
            environment = {**os.environ, **shim.environment()}
            process = subprocess.Popen([sys.executable, "-c", TURNS], env=environment, stdout=subprocess.PIPE)
            running.append(stack.enter_context(process))
        for process in running:
            waited_s = json.loads(process.communicate()[0])
            assert waited_s < 3.0  # five turns of 5 ms; with the difference, 0.8 s more each
