"""Kills, pauses and reloads worker processes while they compete for sessions, and checks what they have recorded."""

import asyncio
import json
import sys
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import pytest

from raftstore.local import ChildProcess, LocalProcesses, python_environment
from raftstore.node.http.metrics import ApiMetrics
from raftstore.testing.child import kill_all
from raftstore.testing.waiting import until
from tests.integration.recording_worker import now_ns

pytestmark = pytest.mark.real_clock

PROGRAM = Path(__file__).with_name("recording_worker.py")
# A busy machine must not make a worker miss its deadline, which lasts `loop_stall_max_ms`.
TIMING = {
    "lease_ttl_ms": 15_000,
    "loop_stall_max_ms": 5_000,
    "election_timeout_min_ms": 1_500,
    "election_timeout_max_ms": 2_500,
}
WAIT_S = 90
BINDINGS_BETWEEN_FAULTS = 15


class Interval(NamedTuple):
    """An interval during which a worker's handle was true."""

    session_id: str
    since_ns: int
    until_ns: int
    worker: str


class Workers:
    """Each worker logs in one session named after itself, which no other worker requests."""

    def __init__(self, cluster, directory):
        self.processes = {}
        self._cluster = cluster
        self._directory = directory

    async def start(self, name, node_id):
        words = [self._cluster.endpoint(node_id), str(self._directory / f"{name}.record"), name]
        log = self._directory / f"{name}.log"
        self.processes[name] = ChildProcess([sys.executable, str(PROGRAM), *words], log=log, env=python_environment())
        await self.wait_served(name, by=name)

    def intervals(self):
        until_ns = {}
        for record in self._directory.glob("*.record"):
            *lines, _unfinished = record.read_text().split("\n")
            for time_ns, handles in map(json.loads, lines):
                for session_id, since_ns in handles:
                    until_ns[session_id, since_ns, record.stem] = time_ns
        return sorted(Interval(one, since, end, worker) for (one, since, worker), end in until_ns.items())

    async def wait_served(self, session_id, *, by):
        asked_ns = now_ns()

        def is_served():
            served = [one for one in self.intervals() if one.session_id == session_id and one.worker == by]
            return any(one.until_ns > asked_ns for one in served)

        await until(is_served, f"{by} serving {session_id}", within_s=WAIT_S, poll_s=0.25)

    async def wait_for_load(self, name):
        asked_ns = now_ns()

        def has_bound_enough():
            bindings = [one for one in self.intervals() if one.worker == name and one.since_ns > asked_ns]
            return len(bindings) >= BINDINGS_BETWEEN_FAULTS

        await until(has_bound_enough, f"new bindings of {name}", within_s=WAIT_S, poll_s=0.25)


async def inflict_faults(cluster, workers):
    await asyncio.gather(workers.start("neighbour", "vpn-1"), workers.start("remote", "vpn-2"))

    await workers.start("killed", "vpn-1")
    await workers.wait_for_load("killed")
    workers.processes["killed"].kill()
    await workers.wait_served("killed", by="neighbour")

    await workers.start("paused", "vpn-1")
    await workers.wait_for_load("paused")
    workers.processes["paused"].pause()
    await workers.wait_served("paused", by="neighbour")
    workers.processes["paused"].resume()
    await workers.wait_for_load("paused")

    await workers.start("successor", "vpn-1")  # A reload starts the new worker before it stops the old one.
    workers.processes["paused"].terminate()
    assert await asyncio.to_thread(workers.processes["paused"].wait, WAIT_S) == 0
    await workers.wait_for_load("successor")

    for name in ("neighbour", "remote", "successor"):
        await workers.wait_served(name, by=name)
    status = await cluster.status("vpn-1")
    assert (status["workers_connected"], status["counters"]["workers_lost"]) == (2, 2), "a reload is no loss"
    metrics = ApiMetrics(lambda: status).page().decode().splitlines()
    assert {"raftstore_workers_connected 2.0", "raftstore_workers_lost_total 2.0"} <= set(metrics)
    assert "disconnected and lost" in cluster.log("vpn-1")
    assert "missed its deadline and lost" in cluster.log("vpn-1")


def test_worker_faults_cause_no_second_binding_and_do_not_affect_other_workers(tmp_path):
    async def main():
        async with LocalProcesses(3, timing=TIMING) as cluster:
            workers = Workers(cluster, tmp_path)
            try:
                await inflict_faults(cluster, workers)
            finally:
                kill_all(workers.processes.values())
            return workers.intervals()

    intervals = asyncio.run(main())
    successions = [(one, then) for one, then in pairwise(intervals) if one.session_id == then.session_id]
    assert [(one, then) for one, then in successions if then.since_ns <= one.until_ns] == []
    moves = {(one.worker, then.worker) for one, then in successions}
    assert {("neighbour", "remote"), ("remote", "neighbour"), ("killed", "neighbour"), ("paused", "neighbour")} <= moves
    for name in ("neighbour", "remote", "successor"):
        assert [one.worker for one in intervals if one.session_id == name] == [name], "its first handle has lasted"
