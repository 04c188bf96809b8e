"""What the benchmark reads about processes."""

import os
import resource
import subprocess
import time

import pytest

from jepsen_like.bench.processes import TICKS, cpu_seconds


def test_cpu_time_is_finer_than_a_clock_tick():
    """In whole ticks, the transitions of a short round seemed to cost nothing."""
    for _ in range(3):
        before = time.process_time()
        assert before <= cpu_seconds(os.getpid()) <= time.process_time()


def test_children_count_once_they_have_exited():
    child = subprocess.Popen(["sh", "-c", "i=0; while [ $i -lt 50000 ]; do i=$((i + 1)); done"])
    child.wait()
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    expected = time.process_time() + used.ru_utime + used.ru_stime
    assert cpu_seconds(os.getpid(), with_children=True) == pytest.approx(expected, abs=3 / TICKS)
    assert cpu_seconds(child.pid) is None
