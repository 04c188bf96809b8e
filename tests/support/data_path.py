"""A gateway for tests. Its data path records whenever two gateways carry one client.

A client's packets pass at a gateway if the client is in its data path and its gate is open, whatever the gateway itself
believes.
"""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from itertools import count as count_up
from itertools import islice
from typing import Any, cast

from raftstore import Node, Rejected, Session, SessionState, Unavailable, local_cluster
from raftstore.gate import Gate
from raftstore.gateway import Gateway, data_path, decision
from raftstore.gateway.api import engine_of
from raftstore.gateway.checks import Fault
from raftstore.gateway.modes.mode import Mode, ModeMaker
from raftstore.ownership.gateway_reports import GATEWAYS, GatewayReport
from raftstore.protocol import ops
from raftstore.protocol.gateway_names import NOWHERE
from raftstore.routing import Placement
from raftstore.status import DrainProgress
from raftstore.system.clock import SystemClock
from raftstore.testing.waiting import until

TIMING = {"lease_ttl_ms": 1_200}  # Some tests wait until a lost gateway may no longer act.
PATIENCE_S = 60.0
POLL_S = 0.02
REFUSALS = (Rejected, Unavailable)
now = SystemClock.now_ns


class FakeGate:
    """A deadline, and whether the device has it."""

    def __init__(self) -> None:
        self.deadline_ns = self.opened = self.version = 0
        self.attached = False
        self.why_bypassed: str | None = None
        self.on_shut: Callable[[], object] = lambda: None

    def open_until(self, until_ns: int, version: int = 0) -> None:
        self.opened += until_ns > self.deadline_ns
        self.deadline_ns, self.version = until_ns, version

    def shut(self) -> None:
        self.deadline_ns = 0
        self.on_shut()

    def is_attached(self) -> bool:
        return self.attached


class GivenLease:
    """Stands in for the node in the part of a gateway that reads the lease. Only the test renews the lease."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self.lease_until_ns = 0
        self.renew()

    def renew(self) -> int:
        """Extend the lease beyond any previous expiry, and return the new expiry."""
        self.lease_until_ns = max(self.lease_until_ns + 1, now() + 600 * 10**9)
        return self.lease_until_ns

    def __getattr__(self, name: str) -> Any:
        return getattr(self._node, name)


class UserGateway(Gateway):
    """Sessions and endpoints in a dictionary, which outlives the gateway's process."""

    def __init__(self, node: Node, others: list[DataPath], *, has_gate: bool = True, mode: ModeMaker = Mode) -> None:
        self.wall = FakeGate()
        open_gate = cast(Callable[[str], Gate], lambda name: self.wall) if has_gate else None
        super().__init__(node, gate=open_gate, _mode=mode)
        self.engine = engine_of(self)
        self.installed = self.engine.installed.clients
        self.kernel: dict[str, str | None] = {}
        self.keys: dict[str, bytes] = {}
        self.others = others
        others.append(self)
        self.has_gate = has_gate
        self.mistakes: list[str] = []
        self.may_carry, self.may_release = asyncio.Event(), asyncio.Event()
        self.may_carry.set()
        self.may_release.set()
        self.busy: set[str] = set()
        self.calls: list[str] = []
        self.trouble: str | Fault | None = None  # A string is what `problem` returns.
        self.failed_probe: Fault | None = None
        self.hears = True
        self.may_look = asyncio.Event()
        self.may_look.set()
        self.fails_after = self.preparations_that_fail = 0
        self.works = True
        self.places: list[str] = []  # where each client was sent a handshake initiation

    @contextlib.asynccontextmanager
    async def alone(self, session_id: str) -> AsyncIterator[None]:
        if session_id in self.busy:
            self.mistakes.append(f"{session_id}: start and stop overlap")
        self.busy.add(session_id)
        self.calls.append(session_id)
        try:
            yield
        finally:
            self.busy.discard(session_id)

    def passes(self, key: bytes) -> bool:
        is_open = not self.has_gate or self.wall.why_bypassed is not None or now() < self.wall.deadline_ns
        return is_open and any(self.keys.get(session_id) == key for session_id in self.kernel)

    async def carry(self, session: Session, entry: bytes) -> None:
        async with self.alone(session.session_id):
            await self.may_carry.wait()
            assert session.binding is not None
            if not self.has_gate and GatewayReport.read(self.node.table(), self.node.node_id).has_gate:
                self.mistakes.append(f"{session.session_id} came before others knew that there is no gate")
            if self.has_gate and not self.wall.attached:
                self.mistakes.append(f"{session.session_id} came before the gate")
            if any(other.passes(entry) for other in self.others if other is not self):
                self.mistakes.append(f"{session.session_id} passes elsewhere")
            self.places.append(session.binding.remote)
            remote = "198.51.100.7:1" if session.binding == NOWHERE else session.binding.remote
            self.kernel[session.session_id], self.keys[session.session_id] = remote if self.hears else None, entry
            if self.fails_after:
                self.fails_after -= 1
                raise OSError("the client has no route")

    async def release(self, session_id: str) -> None:
        async with self.alone(session_id):
            await self.may_release.wait()
            self.kernel.pop(session_id, None)

    async def endpoints(self) -> Mapping[str, str | None]:
        await self.may_look.wait()
        if not self.works:
            raise OSError("there is no device")
        return dict(self.kernel)

    async def prepare(self) -> None:
        self.wall.attached = True
        if self.preparations_that_fail:
            self.preparations_that_fail -= 1
            raise OSError("the device is busy")
        self.works = True

    def problem(self) -> str | None:
        return self.trouble if isinstance(self.trouble, str) else None

    def next_step(self, session_id: str, session: Session | None) -> decision.NextAction | None:
        """Return what this gateway would do for the client now."""
        return decision.next_step(self.engine.reconciler.facts(session_id, session))


class DataPath(UserGateway, data_path.DataPath):
    """Also has what only the library's own data paths can report."""

    def faults(self) -> list[Fault]:
        return [*super().faults(), *(found for found in (self.trouble, self.failed_probe) if isinstance(found, Fault))]


async def until_session(path: DataPath, session_id: str, condition: Callable[[Session], bool]) -> Session:
    async def fitting() -> Session | None:
        session = await path.node.get(session_id)
        return session if condition(session) else None

    # The fault of the test may have caused an election.
    return await until(fitting, f"{session_id} fulfils {condition}", poll_s=POLL_S, forgiven=(Unavailable,))


async def _until_accepted(attempt: Callable[[], Awaitable[object]], what: str) -> None:
    """Retry while the cluster refuses the attempt, because of a concurrent change or a missing leader."""

    async def is_accepted() -> bool:
        await attempt()
        return True

    await until(is_accepted, what, poll_s=POLL_S, forgiven=REFUSALS)


async def change(node: Node, changes: Mapping[str, bytes | None]) -> None:
    """Change the shared table. Gateways report there too, so a concurrent change may win."""

    async def is_changed() -> bool:
        version = node.table().version  # This raises an error if the node has stopped.
        with contextlib.suppress(*REFUSALS):
            await node.change_table(version, changes)
            return True
        return False

    await until(is_changed, "the table is changed")


async def write_reserved(node: Node, node_id: str, entry: bytes) -> None:
    """Write an entry among the reports of gateways, as earlier releases let every caller do."""

    async def write() -> None:
        request = node._requests.make(ops.change_table, (node.table().version, [(GATEWAYS + node_id, entry)]))
        await node._propose(node._runtime, request)

    await _until_accepted(write, f"the entry of {node_id} is written")


async def end(node: Node, session_id: str) -> None:
    """End the session, as an operator does. Its gateway may change it at the same time, and a leader may be missing."""

    async def terminate() -> None:
        session = await node.get(session_id, timeout_ms=10_000)
        if session.state is not SessionState.TERMINATED:
            await node.terminate(session_id, expected_version=session.state_version, operator=True)

    await _until_accepted(terminate, f"{session_id} has ended")


async def fill_disk(node: Node) -> None:
    node._runtime.persistence.watch._free_bytes_min = 1 << 62
    node._call(lambda runtime: runtime.persistence.watch.on_space(1_000))
    await until(lambda: node._runtime.core.why_storage_refuses())


async def fill_queue(node: Node) -> None:
    node._runtime.core.proposals._pending_ops_max = 0
    await until(lambda: "too many operations" in str(node.status()["not_ready"]))


async def order_failover(node: Node, gone: str) -> None:
    """Order the others to take over from a node, as soon as the cluster has recorded that its lease has expired."""
    await _until_accepted(lambda: node.failover_all(gone), f"the others take over from {gone}")


async def drain(node: Node) -> DrainProgress:
    """Drain a node, as soon as it has a leader and knows another live node."""
    return await until(node.drain, f"{node.node_id} is drained", poll_s=POLL_S, forgiven=REFUSALS)


async def remove_member(node: Node, gone: str) -> None:
    """Remove a node that owns nothing from the cluster, and return when the cluster has forgotten it."""

    async def is_removed() -> bool:
        cluster_map = node.cluster_map()
        if cluster_map is None or gone not in cluster_map.node_ids:
            return True
        await node.change_map(cluster_map.without_member(gone))
        return False

    await until(is_removed, f"{gone} is removed", poll_s=POLL_S, forgiven=(Unavailable,))
    await until(lambda: all(row["node"] != gone for row in node.status()["nodes"]))


@contextlib.asynccontextmanager
async def gateways(
    size: int, *, without_gate: str = "", mode: ModeMaker = Mode, **settings: Any
) -> AsyncIterator[list[DataPath]]:
    async with local_cluster(size, **{"timing": TIMING, **settings}) as nodes:
        paths: list[DataPath] = []
        for node in nodes.values():
            path = DataPath(node, paths, has_gate=node.node_id != without_gate, mode=mode)
            path.engine.health.ready_by(0)  # No gateway has served clients yet, so there is no lease to wait for.
            await path.start()
        await until(lambda: all(is_healthy(path, other) for path in paths for other in paths))
        for path in paths:
            path.engine.reconciler.refresh_cluster()
        try:
            yield paths
        finally:
            for path in paths:
                path.may_carry.set()
                path.may_release.set()
                path.may_look.set()
            for path in paths:
                await path.stop()
        assert [path.mistakes for path in paths] == [[]] * len(paths)


def is_healthy(path: DataPath, other: DataPath) -> bool:
    """Whether `path` knows that the other gateway is healthy."""
    report = path.node.table().entries.get(GATEWAYS + other.node.node_id, b"{}")
    return bool(json.loads(report).get("well_since_ms"))


async def serve(paths: list[DataPath], *names: str) -> None:
    """Add clients, and return when they are served."""
    await change(paths[0].node, {f"client/{name}": name.encode() for name in names})
    await until(lambda: all(carrier(paths, name) for name in names))


def names_for(paths: list[DataPath], node_id: str, count: int = 1) -> list[str]:
    """Return names of clients that start on this gateway."""
    placement = Placement(dict.fromkeys((path.node.node_id for path in paths), 100))
    return list(islice((n for i in count_up() if placement.preferred_node(n := f"c{i}") == node_id), count))


def cut_off(paths: list[DataPath], *lost: DataPath) -> None:
    """Cut the control network of these gateways. Their clients still reach them."""
    everybody, gone = ({path.node.node_id for path in some} for some in (paths, lost))
    for path in paths:
        path.node.isolate(everybody - {path.node.node_id} if path in lost else gone)


def live(path: DataPath, node_id: str) -> bool:
    """Whether that node holds its lease, as far as this one knows."""
    return any(row["node"] == node_id and row["live"] for row in path.node.status()["nodes"])


def carrier(paths: list[DataPath], session_id: str = "alice") -> DataPath | None:
    """Return the only gateway that carries the session."""
    found = [path for path in paths if session_id in path.kernel]
    return found[0] if len(found) == 1 else None
