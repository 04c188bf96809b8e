"""raftstore embedded, for the trial `scale`: it creates and uses very many sessions, and watches its own event loop.

The callers keep only the version of each session, in four bytes. That memory is allocated before the first measurement,
so whatever the process grows by belongs to the node. The garbage collector is set as in `raftstore run`.
"""

import asyncio
import time
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Future as ThreadFuture
from typing import Any

from jepsen_like.bench.histogram import HdrHistogram
from jepsen_like.bench.targets.raftstore_embedded import Embedded
from raftstore.config import ClusterConfig
from raftstore.errors import OutcomeUnknown, Rejected, Unavailable
from raftstore.local import LocalNode
from raftstore.node.environment import Environment
from raftstore.storage.values import SnapshotInfo
from raftstore.storage.writer import StorageWorker
from raftstore.system.gc_tuning import calm_collector
from raftstore.types import Binding

PROBE_S = 0.002  # the interval of the timer that measures loop lag
RETRY_S = 0.005
ID_LENGTH = 32
BINDING = Binding("t" + "0" * (ID_LENGTH - 1), "udp", "198.51.100.7:51820")
TTL_MS = 360_000_000  # longer than any trial
START_WAIT_MS = 120_000


class LoopMonitor:
    """Measures the lag of the node's event loop, with and without a snapshot being written.

    Only that loop may use it, but other threads may read its fields.
    """

    def __init__(self) -> None:
        self.is_writing = False  # whether a snapshot is being written
        self.begun = 0  # how many snapshots have begun so far
        self.snapshot_ns: list[int] = []  # the duration of each snapshot taken entirely during the measurement
        self.worst_ns = {"quiet": 0, "snapshot": 0}
        self._loop: asyncio.AbstractEventLoop | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._due_ns = 0
        self._was = (False, 0)
        self._begun_before = 0  # how many snapshots had begun when the measurement started

    def begin(self) -> None:
        """Start measuring, until `take` is called. At other times this costs nothing."""
        self._loop = asyncio.get_running_loop()
        self._begun_before = self.begun
        self.snapshot_ns = []
        self._again()

    def snapshot_begins(self) -> Callable[[bool], None]:
        """Record the start of a snapshot. Call the result when it has ended, with whether it was written."""
        begun_ns = time.perf_counter_ns()
        self.is_writing = True
        self.begun += 1
        number = self.begun

        def ended(is_written: bool) -> None:
            self.is_writing = False
            if is_written and number > self._begun_before and self._timer is not None:
                self.snapshot_ns.append(time.perf_counter_ns() - begun_ns)

        return ended

    def _again(self) -> None:
        assert self._loop is not None
        self._was = (self.is_writing, self.begun)
        self._due_ns = time.perf_counter_ns() + int(PROBE_S * 1e9)
        self._timer = self._loop.call_later(PROBE_S, self._turned)

    def _turned(self) -> None:
        late_ns = time.perf_counter_ns() - self._due_ns
        during = "snapshot" if self._was != (False, self.begun) else "quiet"
        self.worst_ns[during] = max(self.worst_ns[during], late_ns)
        self._again()

    def take(self) -> dict[str, Any]:
        """Stop measuring, and return the results, in milliseconds."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        found = {
            "worst_ms": {name: worst / 1e6 for name, worst in self.worst_ns.items()},
            "snapshot_ms": [took / 1e6 for took in self.snapshot_ns],
        }
        self.worst_ns = dict.fromkeys(self.worst_ns, 0)
        return found


class WatchedWorker(StorageWorker):
    """The storage worker of the product, which also notifies a `LoopMonitor` when snapshots begin and end."""

    monitor: LoopMonitor

    async def on_its_loop[T](self, task: Callable[[], T]) -> T:
        """Run `task` on the node's event loop, and return its result."""
        done: ThreadFuture[T] = ThreadFuture()
        self._post(lambda: done.set_result(task()))
        return await asyncio.wrap_future(done)

    def write_snapshot(
        self, index: int, term: int, chunks: Iterable[bytes], done: Callable[[SnapshotInfo | Exception], None]
    ) -> None:
        ended = self.monitor.snapshot_begins()

        def finished(info: SnapshotInfo | Exception) -> None:
            ended(isinstance(info, SnapshotInfo))
            done(info)

        super().write_snapshot(index, term, chunks, finished)


class ScaleTarget(Embedded):
    """Handles the trial's requests. Each method with plain arguments and a JSON result is a request."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._monitor = LoopMonitor()
        self._name = str(given["node"])
        self._worker: WatchedWorker | None = None
        environment = Environment(storage_worker=self._watched_worker)
        self._node = LocalNode(ClusterConfig.load(given["config"]), self._name, environment=environment)
        self._versions = array("I")
        self._refusals: Counter[str] = Counter()

    def _watched_worker(self, *args: Any, **kwargs: Any) -> WatchedWorker:
        made = self._worker = WatchedWorker(*args, **kwargs)
        made.monitor = self._monitor
        return made

    async def open(self) -> None:
        calm_collector()
        await self._node.start(wait_ms=START_WAIT_MS)

    def id_of(self, number: int) -> str:
        """Return the id of this node's session with that number."""
        return f"{self._name}{number:0>{ID_LENGTH - len(self._name)}}"

    # ---- the trial's requests
    async def view(self) -> dict[str, Any]:
        """Return the node's own status."""
        status = self._node.status()
        found = {name: status[name] for name in ("ready", "leader", "role", "sessions_total")}
        found["connected"] = sum(row["connected"] for row in status["peers"])
        found["audit_backlog"] = status["counters"]["audit_backlog"]
        found["snapshots_watched"] = len(self._monitor.snapshot_ns)
        return {**found, "owned": {row["node"]: row["sessions"] for row in status["nodes"]}}

    async def room(self, sessions: int) -> dict[str, Any]:
        """Allocate memory for the versions of this many sessions."""
        self._versions = array("I", [1]) * sessions
        return {}

    async def watch(self) -> dict[str, Any]:
        """Start measuring the node's event loop lag."""
        assert self._worker is not None
        await self._worker.on_its_loop(self._monitor.begin)
        return {}

    async def watched(self) -> dict[str, Any]:
        """Return the lag measured since `watch`."""
        assert self._worker is not None
        return await self._worker.on_its_loop(self._monitor.take)

    async def drain(self) -> dict[str, Any]:
        """Drain the node, and return how long that took."""
        begun_ns = time.perf_counter_ns()
        found = await self._node.drain()
        return {**found, "seconds": (time.perf_counter_ns() - begun_ns) / 1e9}

    async def fill(self, first: int, last: int, callers: int, due_after_ms: int | None = None) -> dict[str, Any]:
        """Create the sessions in `range(first, last)`.

        With `due_after_ms` the TTLs of all of them expire together, that long from now.
        """
        begun_ns = time.perf_counter_ns()
        numbers = iter(range(first, last))
        self._refusals = Counter()

        async def caller() -> None:
            for number in numbers:
                passed_ms = (time.perf_counter_ns() - begun_ns) // 1_000_000
                ttl_ms = TTL_MS if due_after_ms is None else max(1, due_after_ms - passed_ms)
                while not await self._make(number, ttl_ms):
                    pass

        await asyncio.gather(*(caller() for _ in range(callers)))
        return {"seconds": (time.perf_counter_ns() - begun_ns) / 1e9, "told": dict(self._refusals)}

    async def _make(self, number: int, ttl_ms: int) -> bool:
        try:
            await self._node.create(self.id_of(number), binding=BINDING, ttl_ms=ttl_ms)
        except (Unavailable, OutcomeUnknown) as problem:
            self._refusals[str(problem.reason)] += 1
            await asyncio.sleep(RETRY_S)
            return False
        except Rejected as refusal:  # An earlier attempt, whose outcome was unknown, created the session.
            self._refusals[str(refusal.reason)] += 1
            return refusal.session is not None
        return True

    async def walk(self, first: int, last: int, callers: int, seconds: float, one_each: bool = False) -> dict[str, Any]:
        """Let callers reattach the sessions in `range(first, last)` repeatedly.

        Each caller has its own part of them. With `one_each` it has only one session, and these are spread evenly among
        the others.
        """
        self._refusals = Counter()
        latencies: dict[str, list[int]] = {"quiet": [], "snapshot": []}
        clock = time.perf_counter_ns
        monitor = self._monitor
        begun_ns = clock()
        end_ns = begun_ns + int(seconds * 1e9)

        callers = min(callers, last - first)
        stride = (last - first) // callers if one_each else 1

        async def caller(start: int) -> None:
            number = start
            while (began_ns := clock()) < end_ns:
                was = monitor.is_writing
                if await self._again(number):
                    latencies["snapshot" if was or monitor.is_writing else "quiet"].append(clock() - began_ns)
                if not one_each:
                    number += callers
                    if number >= last:
                        number = start

        await asyncio.gather(*(caller(first + turn * stride) for turn in range(callers)))
        return {
            "ops": sum(map(len, latencies.values())),
            "seconds": (clock() - begun_ns) / 1e9,
            "told": dict(self._refusals),
            "latency": {name: HdrHistogram(found).as_json() for name, found in latencies.items()},
        }

    async def _again(self, number: int) -> bool:
        session_id = self.id_of(number)
        version = self._versions[number]
        try:
            found = await self._node.reattach(session_id, expected_version=version, binding=BINDING)
        except Rejected as refusal:
            self._refusals[str(refusal.reason)] += 1
            if refusal.session is not None:
                self._versions[number] = refusal.session.state_version
            return False
        except (Unavailable, OutcomeUnknown) as problem:
            self._refusals[str(problem.reason)] += 1
            await asyncio.sleep(RETRY_S)
            return False
        self._versions[number] = found.state_version
        return True


def target(given: Mapping[str, Any]) -> ScaleTarget:
    return ScaleTarget(given)
