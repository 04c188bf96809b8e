"""`raftstore run` keeps each garbage collection short, and still frees every cycle."""

import asyncio
import gc
import math
import sys
import weakref

import pytest

from raftstore import local_cluster
from raftstore.service import collector
from raftstore.service.collector import FULL_INTERVAL_MAX_S, FULL_INTERVAL_MIN_S, Collector, collect_garbage
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until

pytestmark = pytest.mark.skipif(sys.version_info >= (3, 14), reason="its collector may have no fixed generations")

# Python's own collections are off, as they are in effect while as many objects are freed as are created.
PROBED_SERVICE = """
import gc, runpy
gc.disable()
gc.callbacks.append(lambda phase, info: info["generation"] == 1 and print("collected by the clock", flush=True))
runpy.run_module("raftstore", run_name="__main__")
"""


class Cycle:
    def __init__(self):
        self.cycle = self


@pytest.fixture
def schedule():
    """Yield a collector, and let no other collect."""
    gc.disable()
    yield Collector(0.0)
    gc.enable()


@pytest.fixture
def crowded(schedule, monkeypatch):
    """Return a collector that has just found, at the time 0, that a full collection takes long."""
    monkeypatch.setattr(collector, "FULL_IS_SHORT_S", 0.0)
    slow = Collector(-FULL_INTERVAL_MIN_S)
    slow.collect(0.0)
    return slow


def old_garbage(schedule):
    """Return a weak reference to a cycle that has become garbage after it had survived a collection."""
    cycle = Cycle()
    schedule.collect(0.0)
    return weakref.ref(cycle)


def test_a_new_cycle_is_freed_by_the_next_collection(schedule):
    garbage = weakref.ref(Cycle())
    schedule.collect(0.0)
    assert garbage() is None


def test_old_cycles_are_freed_every_minute_while_that_is_quick(schedule, monkeypatch):
    monkeypatch.setattr(collector, "FULL_IS_SHORT_S", math.inf)
    for minute in (1, 2):
        garbage = old_garbage(schedule)
        schedule.collect(minute * FULL_INTERVAL_MIN_S)
        assert garbage() is None


def test_a_crowded_node_frees_old_cycles_after_a_day(crowded):
    garbage = old_garbage(crowded)
    crowded.collect(FULL_INTERVAL_MAX_S - FULL_INTERVAL_MIN_S)
    assert garbage() is not None
    crowded.collect(FULL_INTERVAL_MAX_S)
    assert garbage() is None


def test_a_crowded_node_frees_old_cycles_once_for_each_growth_of_memory(crowded, monkeypatch):
    garbage = old_garbage(crowded)
    doubled = 2 * sys.getallocatedblocks()
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: doubled)
    crowded.collect(FULL_INTERVAL_MIN_S)
    assert garbage() is None

    garbage = old_garbage(crowded)
    crowded.collect(2 * FULL_INTERVAL_MIN_S)
    assert garbage() is not None


@pytest.mark.real_clock
async def test_the_service_leaves_no_objects_for_a_later_and_longer_collection():
    class Probed(LocalProcesses):
        def program(self):
            return [sys.executable, "-c", PROBED_SERVICE]

    async with Probed(1) as cluster:
        await until(lambda: "collected by the clock" in cluster.log("vpn-1"))


async def test_python_gets_its_thresholds_back():
    before = gc.get_threshold()
    collecting = asyncio.create_task(collect_garbage())
    await until(lambda: gc.get_threshold() != before)
    collecting.cancel()
    await asyncio.wait([collecting])
    assert gc.get_threshold() == before


async def test_an_embedded_node_leaves_the_collector_alone():
    before = gc.get_threshold()
    async with local_cluster(1):
        assert gc.get_threshold() == before
