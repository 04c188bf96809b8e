"""`raftstore run` keeps each garbage collection short, and still frees every cycle."""

import asyncio
import gc
import sys
import weakref

import pytest

from raftstore import SessionHost, local_cluster
from raftstore.node.service_api import SessionCounts, count_sessions
from raftstore.service.collector import FULL_INTERVAL_MAX_S, FULL_INTERVAL_MIN_S, Collector, collect_garbage
from raftstore.testing.processes import LocalProcesses
from raftstore.testing.waiting import until
from tests.node.handles.rig import address

# Python's own collections are off, as they are in effect while as many objects are freed as are created.
PROBED_SERVICE = """
import gc, runpy
gc.disable()
gc.callbacks.append(lambda phase, info: info["generation"] < 2 and print("collected by the clock", flush=True))
runpy.run_module("raftstore", run_name="__main__")
"""


class Cycle:
    def __init__(self):
        self.cycle = self


class Process:
    """A collector, with the memory and the sessions that the test gives it."""

    def __init__(self):
        self.blocks = 300_000
        self.sessions = SessionCounts(owned=0, stored=0)
        self.now_s = 0.0

    def start(self):
        self._collector = Collector(lambda: self.sessions, self.now_s)

    def add_handles(self, count):
        self.blocks += 24 * count
        self.sessions = SessionCounts(owned=count, stored=count)

    def collect_after(self, seconds):
        self.now_s += seconds
        self._collector.collect(self.now_s)

    def old_garbage(self):
        """Return a weak reference to a cycle that has become garbage after it had survived a collection."""
        cycle = Cycle()
        self.collect_after(0)
        return weakref.ref(cycle)


@pytest.fixture
def process(monkeypatch):
    made = Process()
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: made.blocks)
    made.start()
    gc.disable()
    yield made
    gc.enable()


def test_a_new_cycle_is_freed_by_the_next_collection(process):
    garbage = weakref.ref(Cycle())
    process.collect_after(0)
    assert garbage() is None


def test_the_collection_of_each_second_leaves_old_objects_alone(process):
    garbage = process.old_garbage()
    survivors = []
    for _ in range(100):  # An incremental collector visits old objects in proportion to the new ones.
        survivors.append([[] for _ in range(10_000)])
        process.collect_after(0)
    assert garbage() is not None


def test_a_small_node_frees_old_cycles_every_minute(process):
    process.add_handles(1_000)
    for _ in range(2):
        garbage = process.old_garbage()
        process.collect_after(FULL_INTERVAL_MIN_S)
        assert garbage() is None


def test_new_handles_cause_no_full_collection(process):
    garbage = process.old_garbage()
    process.add_handles(50_000)
    process.collect_after(FULL_INTERVAL_MAX_S - FULL_INTERVAL_MIN_S)
    assert garbage() is not None


def test_a_node_that_always_has_many_handles_frees_old_cycles_eventually(process):
    process.add_handles(50_000)
    garbage = process.old_garbage()
    process.collect_after(FULL_INTERVAL_MAX_S)
    assert garbage() is None


def test_unexplained_growth_causes_one_full_collection(process):
    process.add_handles(50_000)
    garbage = process.old_garbage()
    process.blocks *= 2
    process.collect_after(FULL_INTERVAL_MIN_S)
    assert garbage() is None

    garbage = process.old_garbage()
    process.collect_after(FULL_INTERVAL_MIN_S)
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
    async with local_cluster(1) as nodes:
        collecting = asyncio.create_task(collect_garbage(nodes["vpn-1"]))
        await until(lambda: gc.get_threshold() != before)
        collecting.cancel()
        await asyncio.wait([collecting])
    assert gc.get_threshold() == before


async def test_an_embedded_node_leaves_the_collector_alone():
    before = gc.get_threshold()
    async with local_cluster(1):
        assert gc.get_threshold() == before


async def test_the_sessions_that_a_stop_has_released_still_explain_memory():
    async with local_cluster(1) as nodes:
        [node] = nodes.values()
        host = SessionHost(node, on_release=lambda handle: None, release_veto=False)
        await host.login("alice", binding=address())
        await node.stop()
        assert count_sessions(node) == SessionCounts(owned=1, stored=1)
