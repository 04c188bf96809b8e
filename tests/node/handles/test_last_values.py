"""The promise of docs/reference/stops.md, for each pair of circumstances. All times are those of the virtual clock."""

import asyncio
import inspect
import logging
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from functools import partial
from itertools import combinations, cycle, islice, product
from typing import NamedTuple

import pytest

from raftstore import (
    BlockingSessionHost,
    BlockingWorkerHost,
    SessionHost,
    WorkerHost,
    blocking_local_cluster,
    local_cluster,
)
from raftstore.testing.waiting import until
from tests.node.handles.crowds import EXTRA_MAX_S, noting_ends
from tests.node.handles.rig import address, socket_of

pytestmark = pytest.mark.usefixtures("without_tls")

NAMES = [f"user-{number:02}" for number in range(50)]
HANGING = NAMES[20]
WORK_S = 0.1  # One after the other, the callbacks take much longer than one of them may.
POLL_S = 1
SHORT_LIMIT_MS = 2_000
FOREVER_S = 200
TIMING = {"lease_ttl_ms": 10_000, "loop_stall_max_ms": 5_000}


class Case(NamedTuple):
    host: str
    callback: str
    occasion: str
    cluster: str
    end: str


VALUES = Case(
    host=("SessionHost", "BlockingSessionHost", "WorkerHost", "BlockingWorkerHost"),
    callback=("independent", "lock", "lock twice", "pool", "to_thread", "polling", "one hangs", "one hangs, no veto"),
    occasion=("stop", "drain", "stop with drain", "worker's stop", "worker, then node", "failure"),
    cluster=("healthy", "electing", "stopping"),
    end=("finished", "limit", "callbacks hang", "majority lost"),
)


def is_possible(case):
    if "worker" in case.occasion and "Worker" not in case.host:
        return False
    return case.end != "limit" or "drain" not in case.occasion  # A drain has no limit.


def pairs_of(case):
    return set(combinations(enumerate(case), 2))


def covering_cases():
    """Return a few cases in which each possible pair of values occurs, and more of those in which all must be saved."""
    possible = {case: pairs_of(case) for case in map(Case._make, product(*VALUES)) if is_possible(case)}
    cases = [
        Case(host, callback, "worker's stop" if "Worker" in host and number % 2 else occasion, "healthy", "finished")
        for host in VALUES.host
        for number, (callback, occasion) in enumerate(zip(VALUES.callback[1:6], ["stop", "drain"] * 3, strict=False))
    ]
    kinds = zip(cycle(VALUES.host[::-1]), cycle(VALUES.callback[:5]), strict=False)
    for occasion, cluster in product(VALUES.occasion[:5], VALUES.cluster[1:]):
        candidates = (Case(host, callback, occasion, cluster, "finished") for host, callback in kinds)
        cases += islice(filter(is_possible, candidates), 2)
    uncovered = set().union(*possible.values()).difference(*map(pairs_of, cases))
    while uncovered:
        cases.append(max(possible, key=lambda case: len(possible[case] & uncovered)))
        uncovered -= possible[cases[-1]]
    return cases


class Program:
    """The callbacks of one case. Each returns the value `last`."""

    def __init__(self, case):
        self._kind = case.callback
        self.finished = {}  # when each callback has returned
        self.ended = {}  # when each handle has ended
        self.is_stuck = False
        self.is_over = threading.Event()
        self._lock = asyncio.Lock()
        self._pool = asyncio.Semaphore(2)
        self._thread_lock = threading.Lock()
        self._threads = ThreadPoolExecutor(2)
        self._removed = set()

    def _hangs(self, handle):
        return self.is_stuck or (self._kind.startswith("one hangs") and handle.session_id == HANGING)

    async def poll(self, handles):
        while True:
            await asyncio.sleep(POLL_S)
            self._removed.update(handle.session_id for handle in handles if not handle.is_live)

    async def on_release(self, handle):
        if self._kind in ("lock", "lock twice"):
            queries = 1 if self._kind == "lock" else 2
            for _ in range(queries):
                async with self._lock:
                    await asyncio.sleep(WORK_S / queries)
        elif self._kind == "pool":
            async with self._pool:
                await asyncio.sleep(2 * WORK_S)
        elif self._kind == "to_thread":
            await asyncio.get_running_loop().run_in_executor(self._threads, time.sleep, 2 * WORK_S)
        elif self._kind == "polling":
            await until(lambda: handle.session_id in self._removed)
        else:
            await asyncio.sleep(WORK_S * (1 + NAMES.index(handle.session_id) % 20))
        if self._hangs(handle):
            await asyncio.sleep(FOREVER_S)
        self.finished[handle.session_id] = time.monotonic()
        return b"last"

    def on_release_blocking(self, handle):
        if self._kind == "polling":
            while handle.session_id not in self._removed and not self.is_over.wait(0.01):
                pass
        elif self._kind in ("pool", "to_thread"):
            self._threads.submit(time.sleep, WORK_S).result()
        else:
            with self._thread_lock:
                time.sleep(WORK_S)
        if self._hangs(handle):
            self.is_over.wait(FOREVER_S)
        self.finished[handle.session_id] = time.monotonic()
        return b"last"

    def longest_unserved_s(self):
        return max(finished_s - self.ended[name] for name, finished_s in self.finished.items())

    def close(self):
        self.is_over.set()
        self._threads.shutdown(cancel_futures=True)


class Site:
    """Five nodes, so that a majority outlives two. One follower has the host with all clients."""

    async def open(self, case, stack):
        self._threads = stack.enter_context(ThreadPoolExecutor(8))
        if case.host == "BlockingSessionHost":
            cluster = blocking_local_cluster(5, timing=TIMING)
            nodes = await self.call(cluster.__enter__)
            stack.push_async_callback(self.call, cluster.__exit__, None, None, None)
        else:
            nodes = await stack.enter_async_context(local_cluster(5, timing=TIMING))
        for node in nodes.values():
            await self.call(node.read_table)  # Now each node knows that the others have joined.
        self.node, *self.others = sorted(nodes.values(), key=lambda node: node.status()["role"] == "leader")
        self.program = Program(case)
        await self._open_host(case, stack)
        stack.callback(self.program.close)
        handles = [await self.call(self.host.login, name, binding=address(), value=b"first") for name in NAMES]
        stack.enter_context(noting_ends(self.program.ended))
        stack.callback(asyncio.create_task(self.program.poll(handles)).cancel)

    async def _open_host(self, case, stack):
        on_release = self.program.on_release_blocking if "Blocking" in case.host else self.program.on_release
        options = {"on_release": on_release, "release_veto": "no veto" not in case.callback, "keep_alive": True}
        if "Worker" in case.host:
            self.host = (BlockingWorkerHost if "Blocking" in case.host else WorkerHost)(socket_of(self.node), **options)
            await self.call(self.host.start)
            stack.push_async_callback(self.call, self.host.stop)
        else:
            self.host = (BlockingSessionHost if "Blocking" in case.host else SessionHost)(self.node, **options)

    async def call(self, method, *arguments, **options):
        if inspect.iscoroutinefunction(method):
            return await method(*arguments, **options)
        return await asyncio.get_running_loop().run_in_executor(self._threads, partial(method, *arguments, **options))

    async def leave(self, case):
        """Release all handles. Returns how many sessions a drain reports as failed."""
        limit = {"release_timeout_ms": SHORT_LIMIT_MS} if case.end == "limit" else {}
        if case.occasion == "drain":
            return (await self.call(self.node.drain))["failed"]
        if case.occasion == "failure":
            runtime_of(self.node).fail_soon("INTERNAL_ERROR", "made up")
            await self.call(self.node.wait_failed)
        if "worker" in case.occasion:
            await self.call(self.host.stop, **limit)
        if case.occasion != "worker's stop":
            await self.call(self.node.stop, drain=case.occasion == "stop with drain", **limit)
        return 0

    async def disturb(self, case):
        """Bring about the case's cluster and its end, once the releases are under way."""
        await until(lambda: self.program.finished)
        leader = self.others[-1]
        self.program.is_stuck = case.end == "callbacks hang"
        if case.cluster == "stopping":  # A majority lives for as long as two others wait for the host's node.
            early = self.others if case.end == "majority lost" else self.others[2:]
            await asyncio.gather(*(self.call(node.stop) for node in early))
        elif case.end == "majority lost":
            self.node.isolate({other.node_id for other in self.others})
        if case.cluster == "electing":
            leader.isolate(set(leader.config.node_ids))

    async def unsaved(self):
        """Return the sessions whose last value no replica has. Those of stopped nodes count too."""
        await asyncio.sleep(15)  # A node that still runs saves the rest in the background.
        machines = [runtime_of(node).machine for node in (self.node, *self.others)]
        return {name for name in NAMES if all(machine.sessions[name].value != b"last" for machine in machines)}


def runtime_of(node):
    return getattr(node, "_node", node)._runtime


def reported(caplog):
    """Return how many releases and last values the summaries give as skipped, lost, unconfirmed or kept."""
    lines = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
    summaries = [line for line in lines if re.search("(is stopping, and|has moved) ", line)]
    return sum(int(count) for line in summaries for count in re.findall(r"(?:skipped|lost|keeps) (\d+)", line))


def forgiven_by_worker(case, caplog):
    """The reference says: "A node cannot see that a worker's callback has failed without a veto"."""
    is_unseen = "Worker" in case.host and "worker" not in case.occasion
    return caplog.text.count("which counts as released") if is_unseen else 0


def doubted_by_worker(case, caplog):
    """Return how many values a worker rightly reports as unconfirmed, because its stop has ended during an election.

    The reference says that it learns "how many of your last values the node cannot save at the moment, because it has
    no leader". The node must still save them.
    """
    if "worker" not in case.occasion or case.cluster == "healthy":
        return 0
    summary = r"this worker is stopping, .* may have lost (\d+) last values?, because its node cannot reach a leader"
    return sum(map(int, re.findall(summary, caplog.text)))


def may_lose(case):
    """Return the sessions whose values the promise does not cover."""
    hangs = case.callback.startswith("one hangs")
    if case.occasion == "failure" or case.end != "finished":
        return set(NAMES)
    if hangs and "Blocking" in case.host:  # It blocks the only thread, so no further callback finishes.
        return set(NAMES[NAMES.index(HANGING) :])
    return {HANGING} if hangs else set()


@pytest.mark.parametrize("case", covering_cases(), ids=" / ".join)
async def test_each_last_value_is_saved_or_counted(case, caplog):
    async with AsyncExitStack() as stack:
        site = Site()
        await site.open(case, stack)
        failed, _ = await asyncio.gather(site.leave(case), site.disturb(case))
        finished_in_time = len(site.program.finished)
        counted = failed + reported(caplog) + forgiven_by_worker(case, caplog)
        doubted = doubted_by_worker(case, caplog)
        unsaved = await site.unsaved()
    assert unsaved <= may_lose(case)
    assert len(unsaved) <= counted
    if case.end == "finished" and not may_lose(case):
        assert counted == doubted and finished_in_time == len(NAMES)
        assert site.program.longest_unserved_s() <= 2 * WORK_S + EXTRA_MAX_S
    if case.end == "limit" and case.occasion != "failure" and case.cluster == "healthy":
        assert len(NAMES) - len(unsaved) >= min(10, finished_in_time)
