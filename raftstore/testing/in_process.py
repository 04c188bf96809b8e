"""The nodes that `local_cluster` and `blocking_local_cluster` yield, and the faults that a test can give them."""

from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import combinations

from raftstore.errors import InvalidArgument, Unavailable
from raftstore.members import WITNESS
from raftstore.node.blocking import BlockingNode
from raftstore.node.node import START_TIMEOUT_MS, Node
from raftstore.node.runtime import Runtime
from raftstore.testing.waiting import until, wait_until

_CONNECTED = "the running nodes are connected"


class _Cluster[N: (Node, BlockingNode)](dict[str, N]):
    def __init__(self, node_ids: Iterable[str], make_node: Callable[[str], N]) -> None:
        self._make_node: Callable[[str], N] = make_node
        self._newest: dict[str, N] = {node_id: make_node(node_id) for node_id in node_ids}  # A test may change `self`.
        self._cut_off: set[str] = set()
        self.update(self._newest)

    def _partition(self, node_ids: Iterable[str]) -> None:
        cut_off = {self._node(node_id).node_id for node_id in node_ids}
        if not 0 < len(cut_off) < len(self._newest):
            raise InvalidArgument("node_ids", "must name some of the nodes, but not all, or nothing would be cut off")
        self._cut_off = cut_off
        self._isolate_all()

    def _heal(self) -> None:
        self._cut_off = set()
        self._isolate_all()

    def _isolate_all(self) -> None:
        for node in self._newest.values():
            self._isolate(node)

    def _isolate(self, node: N) -> None:
        others = self._newest.keys() - self._cut_off if node.node_id in self._cut_off else self._cut_off
        with suppress(Unavailable):  # It is not running.
            node.isolate(others)

    def _are_connected(self) -> bool:
        """Return whether no two running nodes still seek each other. A fault before that could cost the majority."""
        runtimes = [(node._node if isinstance(node, BlockingNode) else node)._runtime for node in self._newest.values()]
        running = [runtime for runtime in runtimes if runtime.is_open and runtime.core.stopped is None]
        return not any(_seeks(one, other) and _seeks(other, one) for one, other in combinations(running, 2))

    def _node(self, node_id: str) -> N:
        if not isinstance(node_id, str) or node_id not in self._newest:
            raise InvalidArgument("node_id", f"must be one of {', '.join(self._newest)}, not {node_id!r}")
        return self._newest[node_id]

    def _replace(self, node_id: str) -> N:
        self[node_id] = self._newest[node_id] = node = self._make_node(node_id)
        return node


class LocalCluster(_Cluster[Node]):
    """What `local_cluster` yields: a dictionary of nodes by id, which can also crash, restart and partition them."""

    async def partition(self, *node_ids: str) -> None:
        """Cut these nodes off from all others, until `heal` or the next `partition`. They still reach each other.

        A restart does not end the partition. Your servers' own sockets are not affected.
        """
        self._partition(node_ids)
        await until(self._are_connected, _CONNECTED)

    async def heal(self) -> None:
        """End the partition, and wait until the running nodes are connected. `wait_ready` also waits for a lease."""
        self._heal()
        await until(self._are_connected, _CONNECTED)

    async def crash(self, node_id: str) -> None:
        """End a node as if its process had been killed. Raises Unavailable if it is not running.

        It tells no other node, so those wait for its lease to expire. It calls no further callback, not even
        `on_release`, and writes no last values or snapshot. Its handles end with NODE_STOPPING, and its calls fail.
        An async `on_release` that is running is canceled. Its workers live on, and only lose their connection.

        Your server shares the test's process, so close its sockets and cancel its tasks yourself. Writes to the log
        that were under way still reach the disk, so this is not a power failure.
        """
        node = self._node(node_id)
        node._call(Runtime.crash)
        await node.stop()

    async def restart(self, node_id: str, *, wait_ms: int | None = START_TIMEOUT_MS) -> Node:
        """Start a new `Node` on this one's data directory, put it in its place, and return it. It needs a new host.

        If the old node is still running, it is first stopped gracefully. This waits until the new one is ready, and
        raises Unavailable after `wait_ms` milliseconds. Pass None if it cannot reach a majority yet.
        """
        await self._node(node_id).stop()
        node = self._replace(node_id)
        await node.start(wait_ms=None)
        self._isolate(node)
        await until(self._are_connected, _CONNECTED)
        if wait_ms is not None and not is_witness(node):
            await node.wait_ready(wait_ms)
        return node

    async def _stop(self, node_id: str) -> None:
        await self._newest[node_id].stop()


class BlockingLocalCluster(_Cluster[BlockingNode]):
    """What `blocking_local_cluster` yields. It is like `LocalCluster`, but each call blocks until it is done."""

    def partition(self, *node_ids: str) -> None:
        """Cut these nodes off from all others. See `LocalCluster.partition`."""
        self._partition(node_ids)
        wait_until(self._are_connected, _CONNECTED)

    def heal(self) -> None:
        """End the partition. See `LocalCluster.heal`."""
        self._heal()
        wait_until(self._are_connected, _CONNECTED)

    def crash(self, node_id: str) -> None:
        """End a node as if its process had been killed. See `LocalCluster.crash`."""
        node = self._node(node_id)
        node._node._call(Runtime.crash)
        node.stop()

    def restart(self, node_id: str, *, wait_ms: int | None = START_TIMEOUT_MS) -> BlockingNode:
        """Start a new `BlockingNode` on this one's data directory, and return it. See `LocalCluster.restart`."""
        self._node(node_id).stop()
        node = self._replace(node_id)
        node.start(wait_ms=None)
        self._isolate(node)
        wait_until(self._are_connected, _CONNECTED)
        if wait_ms is not None and not is_witness(node):
            node.wait_ready(wait_ms)
        return node

    def _stop(self, node_id: str) -> None:
        self._newest[node_id].stop()


def _seeks(runtime: Runtime, peer: Runtime) -> bool:
    if runtime.config.is_sticky:  # Such nodes have no links.
        return False
    members = (runtime.current_map() or runtime.config).node_ids
    return peer.node_id in members and runtime.links.needs_connection(peer.node_id)


def is_witness(node: Node | BlockingNode) -> bool:
    """A witness holds no lease, so it is never ready and never joins."""
    return node.config.node(node.node_id).role == WITNESS
