"""The cluster on which the scenes of `test` play, and the faults that they may inject."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import NamedTuple

from jepsen_like.cluster.cluster import POLL_S, READY_WAIT_S, ClusterError
from jepsen_like.cluster.faulty import FaultyCluster
from jepsen_like.history import OPENING_PREFIX
from jepsen_like.nemeses.network import both_ways
from jepsen_like.opening.scenes import Missed, Take
from jepsen_like.rules.rule import Rule
from raftstore import Binding, RaftstoreError, Session
from raftstore.client import Client
from raftstore.storage.snapshot_format import parse_name
from raftstore.testing.waiting import until

CALL_WAIT_S = 10.0


class Change(NamedTuple):
    """A change that `node` has acknowledged. The audit trail must show it."""

    node: str
    session: Session


class Refusal(NamedTuple):
    """A refusal by the cluster that `node` has passed on. The audit trail must show it."""

    node: str
    session_id: str
    reason: str


class Stage:
    """What all scenes share. Call `close` at the end."""

    def __init__(self, cluster: FaultyCluster) -> None:
        self.cluster = cluster
        self.nodes = cluster.node_ids
        self.majority = len(self.nodes) // 2 + 1
        self.clients = {node: Client(cluster.endpoint(node), timeout_s=CALL_WAIT_S) for node in self.nodes}
        parameters = cluster.program.parameters()
        self.policy = str(parameters["policy"])
        self.ttl_default_ms = int(str(parameters["ttl_default_ms"]))
        self.lease_s = int(str(parameters["lease_ttl_ms"])) / 1_000
        self.changes: list[Change] = []
        self.refusals: list[Refusal] = []
        self._numbers = itertools.count(1)

    async def close(self) -> None:
        for client in self.clients.values():
            await client.close()

    async def settle(self) -> None:
        """Wait until all nodes serve."""
        await self.cluster.wait_ready(self.nodes)

    async def serves_again(self, take: Take, rule: Rule) -> None:
        """Wait until all nodes serve after a restart. If one exits instead, it has broken `rule`."""
        try:
            await self.settle()
        except ClusterError as problem:
            if not all(map(self.cluster.is_running, self.nodes)):
                take.judge(rule, False, f"after the restart, {problem}")
            raise

    def can_answer(self, node: str) -> bool:
        """Return whether a node is neither paused, nor down, nor shutting down."""
        return node in self.cluster.running() and not self.cluster.processes[node].is_told_to_end

    def newest_snapshot(self, node: str) -> int:
        """Return the log index of the newest snapshot on a node's disk, or 0."""
        snapshots = (parse_name(path.name) for path in self.cluster.data_dir(node).rglob("*"))
        return max((index for index, _term in filter(None, snapshots)), default=0)

    def new_id(self) -> str:
        return f"{OPENING_PREFIX}{next(self._numbers)}"

    def new_binding(self) -> Binding:
        return Binding(f"t{next(self._numbers)}", "udp", "198.51.100.7:4500")

    async def leader_first(self) -> list[str]:
        """Return all nodes, with the leader in front."""
        leader = await self.cluster.leader()
        if leader is None:
            raise Missed("no node was the leader")
        return [leader, *(node for node in self.nodes if node != leader)]

    async def undrain(self, node: str) -> None:
        """End a drain. This insists, because the rest of the run needs the node."""

        async def is_undrained() -> bool:
            with suppress(RaftstoreError):
                return bool(await self.clients[node].undrain())
            return False

        too_late = f"the drain of {node} could not be ended in {READY_WAIT_S:g} s"
        await until(is_undrained, within_s=READY_WAIT_S, poll_s=POLL_S, error=lambda _: ClusterError(too_late))

    # -- faults --------------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def cut_off(self, take: Take, nodes: Sequence[str]) -> AsyncIterator[None]:
        """Partition these nodes from all others. The cut is in effect when the block begins."""
        try:
            await self.cluster.cut(both_ways(nodes, [node for node in self.nodes if node not in nodes]))
            take.step(f"fault: {', '.join(nodes)} cut off")
            yield
        finally:
            await self.cluster.cut([])
            take.step("the partition is healed")

    async def regroup(self, take: Take, nodes: Sequence[str]) -> None:
        """Within `cut_off`, let these nodes reach each other, and cut each of the others off alone."""
        pairs = itertools.permutations(self.nodes, 2)
        await self.cluster.cut([pair for pair in pairs if not set(pair) <= set(nodes)])
        take.step(f"fault: only {', '.join(nodes)} reach each other" if nodes else "fault: all nodes are cut off")

    @contextmanager
    def paused(self, take: Take, node: str) -> Iterator[None]:
        self.cluster.freeze(node)
        take.step(f"fault: {node} paused")
        try:
            yield
        finally:
            self.cluster.thaw(node)
            take.step(f"{node} runs again")

    @asynccontextmanager
    async def stopped(self, take: Take, node: str) -> AsyncIterator[None]:
        """Shut a node down gracefully while the block runs, and then start it again. It need not serve yet."""
        take.step(f"fault: {node} is told to stop")
        stopping = asyncio.ensure_future(self.cluster.stop(node))
        try:
            yield
        finally:
            await stopping
            await self._start_again(take, [node])

    @asynccontextmanager
    async def killed(self, take: Take, nodes: Sequence[str]) -> AsyncIterator[None]:
        """Kill these nodes at once, and start them again after the block. They need not serve yet."""
        self.cluster.kill(*nodes)
        take.step(f"fault: {', '.join(nodes)} killed")
        try:
            yield
        finally:
            await self._start_again(take, nodes)

    async def _start_again(self, take: Take, nodes: Sequence[str]) -> None:
        for node in nodes:
            await self.clients[node].close()  # Its connections are dead.
        self.cluster.start_all()
        take.step(f"{', '.join(nodes)} started again")
