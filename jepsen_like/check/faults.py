"""The individual faults of a check, and the simulated operator who fails over a crashed gateway without a gate."""

import asyncio
import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from jepsen_like.check.account import Account
from jepsen_like.check.gateways import Gateways
from jepsen_like.check.journal import now_ns
from jepsen_like.nemeses.network import both_ways
from raftstore import RaftstoreError

CRASH = "crash"
PAUSE = "pause"
CUT_OFF = "cut-off"
DRAIN = "drain"
ORDER = "failover order"
OPERATOR_PAUSE_S = 0.2


@dataclass
class InjectedFault:
    """A fault injected into a node, with its start and end."""

    kind: str
    node: str
    begin_ns: int
    end_ns: int | None = None


class FaultInjector:
    """Injects and heals faults, and records each one."""

    def __init__(self, gateways: Gateways, accounts: Mapping[str, Account], clients: Sequence[str]) -> None:
        self._gateways = gateways
        self._accounts = accounts
        self._clients = clients
        self.done: list[InjectedFault] = []
        self.down: set[str] = set()  # nodes whose processes were stopped on purpose
        self._unordered: dict[str, int] = {}  # crashed gateways without a gate, and since when
        # A failover order must not queue at a paused node and take effect once it is stale.
        self._turn = asyncio.Lock()

    async def crash(self, node: str) -> None:
        """Kill the process. Its child processes keep running."""
        async with self._turn:
            self._begin(CRASH, node)
            self.down.add(node)
            self._gateways.kill(node)
            self._end(node, PAUSE)
            if not self._accounts[node].has_gate:
                self._unordered[node] = now_ns()

    async def drain(self, node: str) -> None:
        """Move the node's clients away, and shut it down gracefully."""
        await self.resume(node)
        self._begin(DRAIN, node)
        self.down.add(node)
        async with self._gateways.client(node) as api:
            with contextlib.suppress(RaftstoreError):  # An operator stops it anyway.
                await api.drain()
        await self._gateways.stop(node)

    async def restart(self, node: str) -> None:
        """Restart a crashed or drained node."""
        async with self._turn:
            self._unordered.pop(node, None)
            self._gateways.start(node)
            self.down.discard(node)
            self._end(node, CRASH, DRAIN)

    async def pause(self, node: str) -> None:
        """Pause the process. Its child processes keep running."""
        async with self._turn:
            if self._gateways.is_running(node):
                self._begin(PAUSE, node)
                self._gateways.freeze(node)

    async def resume(self, node: str) -> None:
        """Resume a paused process."""
        if self._gateways.is_frozen(node):
            self._gateways.thaw(node)
        self._end(node, PAUSE)

    async def cut_off(self, node: str) -> None:
        """Cut all links between this node and the others."""
        async with self._turn:
            self._begin(CUT_OFF, node)
            await self._cut()

    async def reconnect(self, node: str) -> None:
        """Restore a node's links."""
        self._end(node, CUT_OFF)
        await self._cut()

    async def end(self, node: str) -> None:
        """Heal all faults of one node."""
        await self.reconnect(node)
        await self.resume(node)
        if node in self.down:
            await self.restart(node)

    async def end_all(self) -> None:
        for node in self._gateways.node_ids:
            await self.end(node)

    def isolated(self) -> list[str]:
        """Return the nodes that are cut off now."""
        return [fault.node for fault in self.done if fault.kind == CUT_OFF and fault.end_ns is None]

    async def _cut(self) -> None:
        alone = self.isolated()
        await self._gateways.cut({(a, b) for a, b in both_ways(alone, self._gateways.node_ids) if a != b})

    def _begin(self, kind: str, node: str) -> None:
        self.done.append(InjectedFault(kind, node, now_ns()))

    def _end(self, node: str, *kinds: str) -> None:
        for fault in self.done:
            if fault.node == node and fault.kind in kinds and fault.end_ns is None:
                fault.end_ns = now_ns()

    async def play_operator(self) -> None:
        """Run `raftstore failover` for each crashed gateway without a gate, unless the probe shows it serving."""
        while True:
            await asyncio.sleep(OPERATOR_PAUSE_S)
            async with self._turn:
                for node, crashed_ns in list(self._unordered.items()):
                    account = self._accounts[node]
                    is_known = account.was_probed(self._clients, crashed_ns)
                    if is_known and not any(account.serves(client, crashed_ns) for client in self._clients):
                        await self._order_failover(node)

    async def _order_failover(self, node: str) -> None:
        for other in self._gateways.reachable()[:1]:
            self._accounts[node].excuse()  # before the order, whose outcome may stay unknown
            async with self._gateways.client(other) as api:
                with contextlib.suppress(RaftstoreError):  # The lease has not expired yet.
                    await api.failover_all(node)
                    del self._unordered[node]
                    self.done.append(InjectedFault(ORDER, node, now_ns(), now_ns()))
