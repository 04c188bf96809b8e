"""Tests of the `pauses` trial: how it measures a turn, and each event on real nodes with a few handles."""

import asyncio
import gc
import json
import sys
import time

import pytest

from jepsen_like.bench.targets.pauses import PauseWatch
from jepsen_like.bench.trials import pause_events
from jepsen_like.bench.trials.pauses import Pauses
from jepsen_like.cluster.installation import Installation
from jepsen_like.scratch import scratch_directory
from raftstore.testing.waiting import until

pytestmark = pytest.mark.real_clock

BUSY_MS = 50


async def test_the_work_of_a_turn_leaves_out_its_garbage_collection() -> None:
    class CostlyGarbage:
        def __init__(self) -> None:
            self.cycle = self

        def __del__(self) -> None:
            until_s = time.thread_time() + BUSY_MS / 1_000
            while time.thread_time() < until_s:
                pass

    watch = PauseWatch(asyncio.get_running_loop())
    await asyncio.sleep(0)
    CostlyGarbage()
    gc.collect()
    await until(lambda: watch._longest_cpu_s * 1_000 >= BUSY_MS)
    found = watch.end()
    assert found["pause_cpu_ms"] >= found["collection_cpu_ms"] >= BUSY_MS
    assert found["work_cpu_ms"] < found["pause_cpu_ms"]


@pytest.mark.parametrize("event", pause_events.EVENTS)
async def test_each_event_is_measured(event: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pause_events, "RENEWED_TTL_MS", 200)  # This shortens only the wait.
    with scratch_directory() as directory:
        result = await Pauses(client_counts=(20,), events=(event,)).run(directory, lambda _text: None)
    (row,) = json.loads(json.dumps(result.figures))[f"{event}/20"]
    assert [finding.measured for finding in result.findings] == [one["pause_cpu_ms"] for one in row["steps"].values()]
    assert all(finding.measured for finding in result.findings)


async def test_another_installation_gets_a_row_of_its_own() -> None:
    other = Installation.at(sys.prefix)
    with scratch_directory() as directory:
        result = await Pauses(client_counts=(20,), events=("drain",), beside=(other,)).run(directory, lambda _: None)
    ours, theirs = result.findings
    assert theirs.what == f"{ours.what} ({other.name})"
