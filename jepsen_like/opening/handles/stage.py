"""The cluster of the opening: three nodes, and the workers that all scenes share."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TypeVar

from jepsen_like.cluster.cluster import READY_WAIT_S, ClusterError
from jepsen_like.cluster.local_nodes import LocalNodes
from jepsen_like.opening.handles.workers import POLL_S, Handle, Refusal, Worker
from jepsen_like.opening.scenes import together
from raftstore import RaftstoreError
from raftstore.members import Setting
from raftstore.testing.child import kill_all
from raftstore.testing.waiting import until

T = TypeVar("T")

NODES = ("n1", "n2", "n3")
LEASE_S = 3.0  # Three scenes wait for one. It still outlasts an election when its renewal is due.
CANARY_TTL_MS = 3_600_000  # whatever TTL its host has
TIMING_MS = {
    "election_timeout_min_ms": 700,
    "election_timeout_max_ms": 1_100,
    "lease_ttl_ms": round(LEASE_S * 1_000),
    "loop_stall_max_ms": 1_500,
}


class Stage:
    """The nodes run in `directory`, and the workers' logs go into `logs`. Call `close`, whatever happens.

    Most sessions begin at the worker `home`. `neighbor` is at the same node, and has no `on_release`. `second` and
    `third` are at the other nodes.
    """

    def __init__(self, directory: Path, logs: Path, defect: str | None) -> None:
        self.nodes = LocalNodes(NODES, directory, TIMING_MS, defect)
        self.canaries: dict[Worker, Handle] = {}  # for each shared worker, a handle that no scene touches
        self.drained: set[str] = set()
        self._logs = logs
        self._defect = defect
        self._workers: list[Worker] = []
        self._numbers = itertools.count()
        self._settling = asyncio.Lock()

    async def start(self) -> None:
        """Start the nodes and the shared workers."""
        self.nodes.start(*NODES)
        self.home = self.start_worker("n1", "on_release")
        self.neighbor = self.start_worker("n1")
        self.second = self.start_worker("n2", "on_release")
        self.third = self.start_worker("n3", "on_release")
        await self.nodes.bootstrap()

    async def close(self) -> None:
        """Kill all processes."""
        kill_all(self.nodes.processes.values())
        for worker in self._workers:
            worker.kill()
        for worker in self._workers:
            await worker.wait_closed()

    @property
    def shared(self) -> tuple[Worker, ...]:
        """All shared workers."""
        return self.home, self.neighbor, self.second, self.third

    @property
    def places(self) -> tuple[Worker, ...]:
        """Where a client of `home` can turn up: at the same worker, at another one of its node, and at another node."""
        return self.home, self.neighbor, self.second

    def worker_at(self, node: str) -> Worker:
        """Return the shared worker with an `on_release` at this node."""
        return next(worker for worker in self.shared if worker.node == node)

    def start_worker(self, node: str, *options: str) -> Worker:
        """Start a worker with these options, and do not wait for it."""
        name = f"w{len(self._workers)}"
        self._workers.append(Worker(name, node, self.nodes.endpoint(node), options, self._logs, self._defect))
        return self._workers[-1]

    def new_id(self) -> str:
        """Return a session id that has not been used."""
        return f"o{next(self._numbers)}"

    async def settle(self) -> None:
        """Wait until all nodes serve, and each shared worker has a live canary. This undoes stops and drains."""
        async with self._settling:
            self.nodes.start(*(node for node in NODES if self.nodes.processes[node].is_told_to_end))
            while self.drained:
                await self._undrain(self.drained.pop())
            await self.nodes.wait_ready(*NODES)
            await together(*map(self._keep_canary, self.shared))

    async def _undrain(self, node: str) -> None:
        async with self.nodes.client(node) as api:
            await _insist_on(api.undrain, f"the end of the drain of {node}")

    async def _keep_canary(self, worker: Worker) -> None:
        if worker not in self.canaries or not (await self.canaries[worker].look()).is_live:
            self.canaries[worker] = await self.new_canary(worker)

    async def new_canary(self, worker: Worker) -> Handle:
        """Wait until a worker serves, and return a new handle of it."""
        await worker.wait_ready()
        described = await _insist_on(
            lambda: worker.ask("login", session_id=self.new_id(), ttl_ms=CANARY_TTL_MS), f"a login by {worker}"
        )
        return Handle.of(worker, described)

    @asynccontextmanager
    async def settings(self, changes: Mapping[str, Setting]) -> AsyncIterator[None]:
        """Change settings of the whole cluster for the duration of the block."""
        usual = dict(self.nodes.config.settings())
        try:
            await self._apply(changes)
            yield
        finally:
            await self._apply({name: usual[name] for name in changes})

    async def _apply(self, settings: Mapping[str, Setting]) -> None:
        async def is_applied_everywhere() -> bool:
            for node in NODES:
                async with self.nodes.client(node) as api:
                    now = await api.cluster_map()
                    if now is None:
                        return False
                    if not settings.items() <= dict(now.settings).items():
                        await api.change_map(now.with_settings(dict(settings)))
                        return False
            return True

        await _insist_on(is_applied_everywhere, "a change of the settings")


async def _insist_on(call: Callable[[], Awaitable[T]], what: str) -> T:
    """Repeat a call that a cluster refuses while it recovers from a fault."""
    refusals = (Refusal, RaftstoreError)
    return await until(call, what, within_s=READY_WAIT_S, poll_s=POLL_S, forgiven=refusals, error=ClusterError)
