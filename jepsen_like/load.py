"""The load of a run on real nodes, and the recorder of its history.

Workers submit operations, and observers poll the nodes for their role, their lease and the sessions they own. All of
them are tasks on one loop outside the faulty network, so they can always reach every node. Each has its own random
generator, so a delayed task does not change what the others do.
"""

import asyncio
import contextlib
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from jepsen_like.cluster.cluster import Cluster
from jepsen_like.history import Writer
from jepsen_like.workloads.base import Book, Caller, Invocation, Workload
from raftstore.status import Status

WATCH_EVERY_S = 0.25
PACKETS_UNANSWERED_MAX = 20_000  # How many packets are remembered. Answers to older ones do not count.


class Recorder:
    """Writes events into the history, with the time of the run. Counts operations for the progress line.

    All events use this process's monotonic clock, which no fault affects. Call the recorder from one loop only, so that
    call order matches time order.
    """

    def __init__(self, path: Path) -> None:
        self._writer = Writer(path)
        self._began_ns = time.monotonic_ns()
        self.counts = dict.fromkeys(("invoke", "ok", "fail", "info"), 0)

    @property
    def began_s(self) -> float:
        """The `time.monotonic()` at which the run began."""
        return self._began_ns / 1e9

    def now_ns(self) -> int:
        """Nanoseconds since the run began."""
        return time.monotonic_ns() - self._began_ns

    def now_s(self) -> float:
        """Seconds since the run began."""
        return self.now_ns() / 1e9

    def op(self, kind: str, process: int, f: str, key: str, value: Any, node: str, **more: Any) -> None:
        """Record that an operation was invoked, or how it ended."""
        self.counts[kind] += 1
        self._append({"type": kind, "process": process, "f": f, "key": key, "value": value, "node": node, **more})

    def event(
        self, process: str, f: str, value: Any, *, kind: str = "info", key: str | None = None, node: str | None = None
    ) -> None:
        """Record anything else."""
        self._append({"type": kind, "process": process, "f": f, "key": key, "value": value, "node": node})

    def _append(self, event: dict[str, Any]) -> None:
        self._writer.append({"time": self.now_ns(), **event})

    def flush(self) -> None:
        """Flush buffered events to the file."""
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


class Load:
    """The workers and observers of one run. `stop` stops each worker after its current op."""

    def __init__(
        self, cluster: Cluster, workload: Workload, recorder: Recorder, caller: Callable[[], Caller], seed: int
    ) -> None:
        self._cluster = cluster
        self._workload = workload
        self._recorder = recorder
        self._caller = caller
        self._seed = seed
        self._processes = 0
        self._stopping = asyncio.Event()
        self.book = Book(workload.sessions, workload.ops_per_session)

    def stop(self) -> None:
        """Signal the workers and observers to stop."""
        self._stopping.set()

    def new_process(self) -> int:
        """Return a new process number for the history. After an op of unknown outcome a worker needs a new one."""
        self._processes += 1
        return self._processes - 1

    # -- ops -----------------------------------------------------------------------------------------------------------

    async def work(self, number: int, node: str, rate: float) -> None:
        """Run one worker at one node. It runs one op at a time, at `rate` ops per second on average."""
        rng = random.Random(f"{self._seed}:worker:{number}")
        caller = self._caller()
        process = self.new_process()
        try:
            while await self._pause(rng.expovariate(rate)):
                op = self._workload.next_op(rng, node, self._cluster.node_ids, self.book)
                process = await self.do(caller, process, node, op)
        finally:
            await caller.close()

    async def _pause(self, seconds: float) -> bool:
        """Wait. Returns False once it is time to stop."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        return not self._stopping.is_set()

    async def do(self, caller: Caller, process: int, node: str, op: Invocation) -> int:
        """Run one op and record it. Returns the process number for the worker's next op."""
        record = self._recorder.op
        record("invoke", process, op.f, op.key, op.args, node)
        self.book.count(op.key)
        try:
            outcome = await caller.call(node, op)
        except asyncio.CancelledError:
            record("info", process, op.f, op.key, None, node, error="CANCELLED")
            raise
        more = dict(outcome.more)
        if outcome.error is not None:
            more["error"] = outcome.error
        record(outcome.type, process, op.f, op.key, outcome.value, node, **more)
        value = outcome.value
        self.book.learn(value if outcome.type == "ok" else (value or {}).get("session"))
        return self.new_process() if outcome.type == "info" else process

    # -- observers -----------------------------------------------------------------------------------------------------

    async def watch(self, node: str) -> None:
        """Record the node's role and term whenever they change, and each report of its lease."""
        before: Any = None
        while await self._pause(WATCH_EVERY_S):
            asked_ns = self._recorder.now_ns()
            status = await self._cluster.status(node)
            if status is None:
                continue
            if "lease_remaining_ms" in status:  # A node of the stock library reports none.
                self._recorder.event("observer", "lease", lease_report(status, asked_ns), node=node)
            role = {"term": status["term"], "role": status["role"]}
            if role != before:
                self._recorder.event("observer", "role", role, node=node)
                before = role

    async def probe(self, node: str, every_s: float) -> None:
        """Ask the node whether it owns each session in turn, and record every positive answer.

        The record includes the time of the request, because the node may have answered at any time since then.
        """
        turn = 0
        while await self._pause(every_s):
            key = self.book.keys[turn % len(self.book.keys)]
            turn += 1
            asked_ns = self._recorder.now_ns()
            epoch = await self._cluster.owned_epoch(node, key)
            if epoch is not None:
                value = {"owns": True, "epoch": epoch, "asked": asked_ns}
                self._recorder.event("dataplane", "owns", value, kind="ok", key=key, node=node)

    async def send_packets(self, every_s: float) -> None:
        """Send packets of every session to every node. The node that answers acts for the session."""
        loop = asyncio.get_running_loop()
        with self._cluster.hosts.client_socket() as sock:
            sock.setblocking(False)
            sock.bind(("", 0))
            resource = Resource(self._recorder)
            transport, _ = await loop.create_datagram_endpoint(lambda: resource, sock=sock)
            try:
                while await self._pause(every_s):
                    for key in list(self.book.keys):
                        for node in self._cluster.node_ids:
                            packet = resource.ask(key)
                            transport.sendto(packet, self._cluster.hosts.udp(node))
            finally:
                transport.close()


def lease_report(status: Status, asked_ns: int) -> dict[str, Any]:
    """Return the value of a `lease` event, which `checkers/failovers.py` explains."""
    return {
        "asked": asked_ns,
        "remaining_ms": status["lease_remaining_ms"],
        "incarnation": status["incarnation"],
        "event_seq": status["event_seq"],
    }


class Resource(asyncio.DatagramProtocol):
    """Simulates the server behind the gateways. It numbers its packets, and records who answers with which epoch."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._asked_ns: dict[int, int] = {}
        self._number = 0
        self.answers = 0

    def ask(self, key: str) -> bytes:
        """Return the next packet of a session."""
        self._number += 1
        self._asked_ns[self._number] = self._recorder.now_ns()
        if len(self._asked_ns) > PACKETS_UNANSWERED_MAX:
            del self._asked_ns[next(iter(self._asked_ns))]
        return f"{self._number} {key}".encode()

    def datagram_received(self, data: bytes, address: tuple[Any, ...]) -> None:
        """Record the answer of a node, unless its request is too old."""
        number, node, epoch, key = data.decode("ascii").split(" ", 3)
        asked_ns = self._asked_ns.pop(int(number), None)
        if asked_ns is None:
            return
        self.answers += 1
        value = {"epoch": int(epoch), "asked": asked_ns}
        self._recorder.event("dataplane", "packet", value, kind="ok", key=key, node=node)

    def error_received(self, problem: Exception) -> None:
        """Do nothing. A stopped node refuses the packet, so it is not acting for the session."""
