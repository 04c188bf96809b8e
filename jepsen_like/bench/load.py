"""The callers of one process. Each issues ops back to back, as fast as responses arrive.

Sessions are created before a measurement, and are reused in the next one. A refusal counts as an outcome of its
own. Other failures are counted by name. If there are too many, the measurement ends, because its figures would mean
nothing.
"""

import asyncio
import itertools
import time
import uuid
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from jepsen_like.bench.histogram import HdrHistogram
from jepsen_like.bench.plan import LOGIN, MANY
from jepsen_like.bench.ring import Ring
from jepsen_like.bench.targets.base import OwningTarget, Refused, RoamingTarget, Target

RACERS = 8  # This many callers share a session in the case "race".
CREATES_AT_ONCE = 64
FAILURES_MAX = 1_000
FAILURE_PAUSE_S = 0.25  # Pause after a failure, so that one election does not cause a thousand failures.
OWNS_BATCH = 1_000  # Calls per clock read, because reading the clock takes about as long as a call.
MIXED = ("change", "read", "change", "read", "change", "read-local", "change", "read", "change", "read")

Op = Callable[[], Awaitable[None]]


class TooManyFailures(Exception):  # noqa: N818 - says what happened
    """More ops failed than a measurement tolerates."""


class BenchLoad:
    """The callers that use one target."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._ids: list[str] = []
        self._versions: dict[str, Any] = {}
        self._refused = 0
        self._failures: Counter[str] = Counter()

    async def prepare(self, sessions: int) -> None:
        """Create sessions until there are this many. Each caller needs at least one."""
        missing = iter(range(sessions - len(self._ids)))

        async def creator() -> None:
            for _ in missing:
                session_id = uuid.uuid4().hex
                self._versions[session_id] = await self._target.create(session_id)
                self._ids.append(session_id)

        await asyncio.gather(*(creator() for _ in range(CREATES_AT_ONCE)))

    async def run(self, kind: str, callers: int, seconds: float) -> dict[str, Any]:
        """Run the callers for a while, and return the results.

        That is the number of ops by outcome, the seconds that passed, and the latencies of the ops that succeeded.
        """
        self._refused = 0
        self._failures = Counter()
        if kind == "owns":
            return self._owns(seconds)
        ops = [self._op(kind, number, callers) for number in range(callers)]
        latencies: list[int] = []
        begun = time.perf_counter_ns()
        end = begun + int(seconds * 1e9)
        await asyncio.gather(*(self._caller(op, end, latencies) for op in ops))
        took_s = (time.perf_counter_ns() - begun) / 1e9
        return self._result(len(latencies), took_s, HdrHistogram(latencies))

    async def start_roaming(self, ring: Ring, clients: int) -> None:
        """Log in this many clients, and send them to the next node."""
        missing = iter(range(clients))

        async def creator() -> None:
            for _ in missing:
                session_id = uuid.uuid4().hex
                await self._roaming_target().login(session_id)
                ring.pass_on(session_id)

        await asyncio.gather(*(creator() for _ in range(CREATES_AT_ONCE)))

    async def roam(self, ring: Ring, clients: int, seconds: float) -> dict[str, Any]:
        """Take over each client that arrives and pass it on, for a while. Returns what `run` does.

        There is a caller for each of the ring's `clients`, so that none waits even if all are at this node.
        """
        self._refused = 0
        self._failures = Counter()
        target = self._roaming_target()
        latencies: list[int] = []

        async def caller() -> None:
            while (session_id := await ring.arrival()) is not None:
                await self._attempt(partial(target.roam, session_id), time.perf_counter_ns(), latencies)
                ring.pass_on(session_id)

        begun = time.perf_counter_ns()
        asyncio.get_running_loop().call_later(seconds, ring.close)
        await asyncio.gather(*(caller() for _ in range(clients)))
        took_s = (time.perf_counter_ns() - begun) / 1e9
        return self._result(len(latencies), took_s, HdrHistogram(latencies))

    def _roaming_target(self) -> RoamingTarget:
        if not isinstance(self._target, RoamingTarget):
            raise ValueError("this peer has no login and no roam")
        return self._target

    def _result(self, ops: int, seconds: float, latency: HdrHistogram) -> dict[str, Any]:
        return {
            "ops": ops,
            "refused": self._refused,
            "failures": dict(self._failures),
            "seconds": seconds,
            "latency": latency.as_json(),
        }

    async def _caller(self, op: Op, end: int, latencies: list[int]) -> None:
        while (begun := time.perf_counter_ns()) < end:
            await self._attempt(op, begun, latencies)

    async def _attempt(self, op: Op, begun: int, latencies: list[int]) -> None:
        try:
            await op()
        except Refused:
            self._refused += 1
        except Exception as problem:  # Each client library has its own exceptions. All are counted.
            self._failures[type(problem).__name__] += 1
            if self._failures.total() > FAILURES_MAX:
                raise TooManyFailures(f"{dict(self._failures)}; the last: {problem}") from problem
            await asyncio.sleep(FAILURE_PAUSE_S)
        else:
            latencies.append(time.perf_counter_ns() - begun)

    def _op(self, kind: str, number: int, callers: int) -> Op:
        """Return the op that caller `number` repeats."""
        if kind == MANY:
            share = itertools.cycle(self._ids[number::callers])
            return lambda: self._change(next(share))
        if kind == LOGIN:
            target = self._roaming_target()
            return lambda: target.login(uuid.uuid4().hex)
        if kind == "race":
            return self._racer(self._ids[number // RACERS])
        session_id = self._ids[number]
        if kind == "mixed":
            return self._mixed(session_id, number)
        return {
            "transition": lambda: self._change(session_id),
            "read": lambda: self._read(session_id),
            "read-local": lambda: self._read_local(session_id),
        }[kind]

    async def _change(self, session_id: str) -> None:
        try:
            self._versions[session_id] = await self._target.change(session_id, self._versions[session_id])
        except Exception:  # Whether refused or indeterminate, the next change must name the right version.
            self._versions[session_id] = await self._target.read(session_id)
            raise

    async def _read(self, session_id: str) -> None:
        await self._target.read(session_id)

    async def _read_local(self, session_id: str) -> None:
        await self._target.read_local(session_id)

    def _racer(self, session_id: str) -> Op:
        version: Any = self._versions[session_id]

        async def op() -> None:
            nonlocal version
            try:
                version = await self._target.change(session_id, version)
            except Exception:
                version = self._versions[session_id] = await self._target.read(session_id)
                raise
            self._versions[session_id] = version

        return op

    def _mixed(self, session_id: str, number: int) -> Op:
        turn = number

        async def op() -> None:
            nonlocal turn
            turn += 1
            what = MIXED[turn % len(MIXED)]
            if what == "change":
                await self._change(session_id)
            elif what == "read":
                await self._read(session_id)
            else:
                await self._read_local(session_id)

        return op

    def _owns(self, seconds: float) -> dict[str, Any]:
        """Measure `owns()` with one caller that never yields to the event loop, because the call does no I/O.

        Each latency is the mean of OWNS_BATCH calls.
        """
        if not isinstance(self._target, OwningTarget):
            raise ValueError("this peer is network-only and has no owns()")
        session_id = self._ids[0]
        version = self._versions[session_id]
        owns = self._target.owns
        clock = time.perf_counter_ns
        batches: list[int] = []
        first = begun = clock()
        end = begun + int(
            min(seconds, 0.2) * 1e9
        )  # A node on this event loop must run again soon, or it loses leadership.
        while begun < end:
            for _ in range(OWNS_BATCH):
                owns(session_id, version)
            now = clock()
            batches.append((now - begun) // OWNS_BATCH)
            begun = now
        return self._result(len(batches) * OWNS_BATCH, (begun - first) / 1e9, HdrHistogram(batches))
